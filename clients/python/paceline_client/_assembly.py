"""Assembles a response from one or more streams, and checks that no token is lost or repeated."""

from __future__ import annotations

from paceline_client._chat_assembly import MessageAssembler
from paceline_client._errors import ServerError
from paceline_client._proto import generation_pb2
from paceline_client._types import Chunk, Finish, SpeculationMetrics, Started, Token, TokenLogprobs, TokenSource, Usage
from paceline_client._unfrozen import fast_constructor
from paceline_client._wire import SOURCES, parse_finish, parse_logprobs, parse_metrics, parse_started, parse_usage

_RoundCounts = tuple[int, int, int]  # Drafted, verified and accepted.
_new_token = fast_constructor(Token)
_new_chunk = fast_constructor(Chunk)
_ACCEPTED = TokenSource.ACCEPTED
_UNKNOWN = TokenSource.UNKNOWN  # A source that a newer server has added must not fail the request.


class OutputAssembler:
    """The output received so far, and the state of its session.

    Invariant: ``tokens[i].index == i``, and ``text`` is the server's text for exactly those tokens.
    """

    def __init__(self) -> None:
        self.started: Started | None = None  # From the first stream only.
        self.session_id = ""
        self.numerics_class = ""
        self.model_digest = ""
        self.lease_epoch = 0
        self.class_changed = False
        self.lossy = False
        self.unaudited = False
        self.tokens: list[Token] = []
        self.prompt_logprobs: tuple[TokenLogprobs, ...] = ()
        self.message = MessageAssembler()
        self.finish: Finish | None = None
        self.usage: Usage | None = None
        self.metrics: SpeculationMetrics | None = None
        self._text_parts: list[str] = []
        self._text_index: dict[int, int] = {}  # A chunk's first token index -> its index in _text_parts.
        self._rounds: list[_RoundCounts] = []  # Of the current stream.
        self._earlier_metrics = SpeculationMetrics()  # Counted from the rounds of failed streams.
        self._stream_started = False

    @property
    def text(self) -> str:
        return "".join(self._text_parts)

    def on_stream_lost(self) -> None:
        """Count the current stream's rounds locally, because its Completed message will never arrive."""
        self._stream_started = False
        self._earlier_metrics = _count_rounds(self._earlier_metrics, self._rounds, self.tokens)
        self._rounds = []

    def start(self, message: generation_pb2.Started) -> None:
        """Process a Started message.

        The first one starts the response. Another arrives at the start of each resumed stream, and mid-stream if the
        router migrates the session to a different numerics class.
        """
        self._stream_started = True
        if self.started is None:
            self.started = parse_started(message)
        elif message.seed != self.started.seed:
            raise self._protocol_error(f"seed: expected {self.started.seed} again, got {message.seed}")
        elif message.class_changed or message.numerics_class != self.numerics_class:
            self.class_changed = True
        self.session_id = message.session_id
        self.numerics_class = message.numerics_class
        self.model_digest = self.model_digest or message.model_digest
        self.lease_epoch = message.lease_epoch

    def add(self, message: generation_pb2.Tokens) -> Chunk | None:
        """Add a round's tokens and return them as a chunk, or return None if the round contains nothing new."""
        if not self._stream_started:
            raise self._protocol_error("Tokens came before Started")
        # Reading a protobuf field is slow, so each is read once. A slice copies a repeated field fastest.
        index = len(self.tokens)
        text = message.text
        round_id = message.round_id
        drafter = message.drafter
        tokens = self._parse_tokens(message, round_id, drafter, text)
        self.lease_epoch = max(self.lease_epoch, message.lease_epoch)
        if not tokens or tokens[0].index != index:
            new_text = self._skip_repeat(message)
            if new_text is None:
                return None
            text = new_text
            tokens = self._parse_tokens(message, round_id, drafter, text)[index - message.index :]
        drafted = message.drafted
        verified = message.verified
        accepted = message.accepted
        if lossy := message.lossy:
            self.lossy = True
        if unaudited := message.unaudited:
            self.unaudited = True
        prompt_logprobs: tuple[TokenLogprobs, ...] = ()
        if not self._rounds and not self.prompt_logprobs:  # They come with a stream's first round.
            prompt_logprobs = self.prompt_logprobs = parse_logprobs(message.prompt_logprobs)
        self._text_index[index] = len(self._text_parts)
        self._text_parts.append(text)
        self.tokens += tokens
        self._rounds.append((drafted, verified, accepted))
        confidence = tuple(message.confidence[:])
        deltas = message.deltas
        reasoning, content, tool_calls = self.message.add(deltas[:]) if deltas else ("", "", ())
        return _new_chunk(
            index,
            tokens,
            text,
            round_id,
            drafter,
            drafted,
            verified,
            accepted,
            lossy,
            unaudited,
            prompt_logprobs,
            confidence,
            reasoning,
            content,
            tool_calls,
        )

    def complete(self, message: generation_pb2.Completed) -> None:
        if not self._stream_started:
            raise self._protocol_error("Completed came before Started")
        self.finish = parse_finish(message.finish)
        self.usage = parse_usage(message.usage)
        self.lossy |= message.lossy
        self.message.call_truncated = message.tool_call_truncated
        self.metrics = parse_metrics(message.speculation, self._earlier_metrics)

    def _parse_tokens(
        self, message: generation_pb2.Tokens, round_id: int, drafter: str, text: str
    ) -> tuple[Token, ...]:
        token_ids = message.token_ids[:]
        sources = message.sources[:]
        if len(sources) != len(token_ids):
            raise self._protocol_error(f"sources: expected {len(token_ids)}, got {len(sources)}")
        logprobs = parse_logprobs(message.logprobs) if message.logprobs else ()
        if logprobs and len(logprobs) != len(token_ids):
            raise self._protocol_error(f"logprobs: expected {len(token_ids)}, got {len(logprobs)}")
        texts = message.token_texts[:]
        if not texts:
            texts = [""] * (len(token_ids) - 1) + [text]
        elif len(texts) != len(token_ids):
            raise self._protocol_error(f"token_texts: expected {len(token_ids)}, got {len(texts)}")
        index = message.index
        verifier = message.verifier_model_id
        draft_model = message.proposer_model_id
        tokens = []
        for offset, token_id in enumerate(token_ids):
            source = SOURCES.get(sources[offset], _UNKNOWN)
            proposer = draft_model if source is _ACCEPTED else None
            scores = logprobs[offset] if logprobs else None
            tokens.append(
                _new_token(
                    token_id, index + offset, source, proposer, verifier, round_id, drafter, scores, texts[offset]
                )
            )
        return tuple(tokens)

    def _skip_repeat(self, message: generation_pb2.Tokens) -> str | None:
        """Check a round that does not begin with the next token. Return its new text, or None if nothing is new."""
        num_received = len(self.tokens)
        if message.index > num_received:
            raise self._protocol_error(
                f"index: expected {num_received}, the tokens received so far, got {message.index}"
            )
        num_repeated = num_received - message.index
        if not num_repeated:  # It has no tokens, but may release text that was held back.
            return message.text or None
        if num_repeated >= len(message.token_ids):
            self._check_repeat(message, len(message.token_ids))
            return None
        if message.deltas:
            raise self._protocol_error("deltas: expected those of new tokens only, got a partly repeated round")
        self._check_repeat(message, num_repeated)
        return self._new_text(message)

    def _check_repeat(self, message: generation_pb2.Tokens, count: int) -> None:
        expected_ids = [token.id for token in self.tokens[message.index : message.index + count]]
        if expected_ids != list(message.token_ids[:count]):
            raise self._protocol_error(
                f"token_ids: expected {expected_ids} again at index {message.index}, got other tokens"
            )

    def _new_text(self, message: generation_pb2.Tokens) -> str:
        """Return the new text of a partly repeated round.

        Text is a function of the tokens, so the repeated prefix can be cut if both chunks start at the same token.
        """
        part_index = self._text_index.get(message.index)
        seen = None if part_index is None else "".join(self._text_parts[part_index:])
        if seen is None or not message.text.startswith(seen):
            raise self._protocol_error(
                f"text: expected a continuation of the {len(self.tokens)} tokens received, got a repeat"
            )
        return message.text[len(seen) :]

    def _protocol_error(self, problem: str) -> ServerError:
        request_id = self.started.request_id if self.started else "(no id yet)"
        return ServerError(f"{problem}; the server violated the protocol; report this with request {request_id}")


def _count_rounds(before: SpeculationMetrics, rounds: list[_RoundCounts], tokens: list[Token]) -> SpeculationMetrics:
    verify_rounds = [(verified, accepted) for _, verified, accepted in rounds if verified]
    sources = [token.source for token in tokens]  # Committed tokens are final, so these counts are totals.
    return SpeculationMetrics(
        rounds=before.rounds + len(rounds),
        verify_rounds=before.verify_rounds + len(verify_rounds),
        drafted_tokens=before.drafted_tokens + sum(drafted for drafted, _, _ in rounds),
        verified_tokens=before.verified_tokens + sum(verified for verified, _ in verify_rounds),
        accepted_tokens=sources.count(TokenSource.ACCEPTED),
        corrected_tokens=sources.count(TokenSource.CORRECTED),
        bonus_tokens=sources.count(TokenSource.BONUS),
        target_only_tokens=sources.count(TokenSource.TARGET_ONLY),
        per_round_verified=before.per_round_verified + tuple(verified for verified, _ in verify_rounds),
        per_round_accepted=before.per_round_accepted + tuple(accepted for _, accepted in verify_rounds),
    )
