"""Assembles a response from one or more streams, and checks that no token is lost or repeated."""

from __future__ import annotations

from typing import NamedTuple

from paceline.v1 import generation_pb2

from paceline_client._chat_assembly import MessageAssembler
from paceline_client._errors import ServerError
from paceline_client._types import Chunk, Finish, SpeculationMetrics, Started, Token, TokenLogprobs, TokenSource, Usage
from paceline_client._wire import parse_finish, parse_logprobs, parse_metrics, parse_source, parse_started, parse_usage


class _RoundCounts(NamedTuple):
    drafted: int
    verified: int
    accepted: int


class OutputAssembler:
    """The output received so far, and the state of its session.

    Invariant: ``tokens[i].index == i``, and ``text`` is the server's text for exactly those tokens.
    """

    def __init__(self) -> None:
        self.started: Started | None = None  # From the first stream only.
        self.session_id = ""
        self.numerics_class = ""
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
        self.lease_epoch = message.lease_epoch

    def add(self, message: generation_pb2.Tokens) -> Chunk | None:
        """Add a round's tokens and return them as a chunk, or return None if the round contains nothing new."""
        if not self._stream_started:
            raise self._protocol_error("Tokens came before Started")
        if len(message.sources) != len(message.token_ids):
            raise self._protocol_error(f"sources: expected {len(message.token_ids)}, got {len(message.sources)}")
        if len(message.logprobs) not in {0, len(message.token_ids)}:
            raise self._protocol_error(f"logprobs: expected {len(message.token_ids)}, got {len(message.logprobs)}")
        self.lease_epoch = max(self.lease_epoch, message.lease_epoch)
        num_received = len(self.tokens)
        if message.index > num_received:
            raise self._protocol_error(
                f"index: expected {num_received}, the tokens received so far, got {message.index}"
            )
        num_repeated = num_received - message.index
        if num_repeated >= len(message.token_ids) and (num_repeated or not message.text):
            self._check_repeat(message, len(message.token_ids))
            return None
        text = message.text
        if num_repeated:
            if message.deltas:
                raise self._protocol_error("deltas: expected those of new tokens only, got a partly repeated round")
            self._check_repeat(message, num_repeated)
            text = self._new_text(message)
        tokens = self._parse_tokens(message, num_repeated)
        self.lossy |= message.lossy
        self.unaudited |= message.unaudited
        prompt_logprobs = () if self.prompt_logprobs else parse_logprobs(message.prompt_logprobs)
        self.prompt_logprobs = self.prompt_logprobs or prompt_logprobs
        self._text_index[num_received] = len(self._text_parts)
        self._text_parts.append(text)
        self.tokens.extend(tokens)
        num_rounds = len(tokens) if _is_merged(message) else 1
        self._rounds += [_RoundCounts(message.drafted, message.verified, message.accepted)] * num_rounds
        return Chunk(
            index=num_received,
            tokens=tokens,
            text=text,
            round_id=message.round_id,
            drafter=message.drafter,
            drafted=message.drafted,
            verified=message.verified,
            accepted=message.accepted,
            lossy=message.lossy,
            unaudited=message.unaudited,
            prompt_logprobs=prompt_logprobs,
            confidence=tuple(message.confidence),
            **(self.message.add(message.deltas) if message.deltas else {}),
        )

    def complete(self, message: generation_pb2.Completed) -> None:
        if not self._stream_started:
            raise self._protocol_error("Completed came before Started")
        self.finish = parse_finish(message.finish)
        self.usage = parse_usage(message.usage)
        self.lossy |= message.lossy
        self.message.call_truncated = message.tool_call_truncated
        self.metrics = parse_metrics(message.speculation, self._earlier_metrics)

    def _parse_tokens(self, message: generation_pb2.Tokens, skip: int) -> tuple[Token, ...]:
        tokens = []
        logprobs = parse_logprobs(message.logprobs)
        index, round_id, is_merged = message.index, message.round_id, _is_merged(message)
        verifier, drafter = message.verifier_model_id, message.drafter
        pairs = zip(message.token_ids[skip:], map(parse_source, message.sources[skip:]), strict=True)
        for offset, (token_id, source) in enumerate(pairs, skip):
            tokens.append(
                Token(
                    id=token_id,
                    index=index + offset,
                    source=source,
                    proposer_model_id=message.proposer_model_id if source is TokenSource.ACCEPTED else None,
                    verifier_model_id=verifier,
                    round_id=round_id + offset if is_merged else round_id,
                    drafter=drafter,
                    logprobs=logprobs[offset] if logprobs else None,
                )
            )
        return tuple(tokens)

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


def _is_merged(message: generation_pb2.Tokens) -> bool:
    """Return whether each of several tokens is a round of its own."""
    return len(message.sources) > 1 and parse_source(message.sources[0]) is TokenSource.TARGET_ONLY


def _count_rounds(before: SpeculationMetrics, rounds: list[_RoundCounts], tokens: list[Token]) -> SpeculationMetrics:
    verify_rounds = [round_ for round_ in rounds if round_.verified]
    sources = [token.source for token in tokens]  # Committed tokens are final, so these counts are totals.
    return SpeculationMetrics(
        rounds=before.rounds + len(rounds),
        verify_rounds=before.verify_rounds + len(verify_rounds),
        drafted_tokens=before.drafted_tokens + sum(round_.drafted for round_ in rounds),
        verified_tokens=before.verified_tokens + sum(round_.verified for round_ in rounds),
        accepted_tokens=sources.count(TokenSource.ACCEPTED),
        corrected_tokens=sources.count(TokenSource.CORRECTED),
        bonus_tokens=sources.count(TokenSource.BONUS),
        target_only_tokens=sources.count(TokenSource.TARGET_ONLY),
        per_round_verified=before.per_round_verified + tuple(round_.verified for round_ in verify_rounds),
        per_round_accepted=before.per_round_accepted + tuple(round_.accepted for round_ in verify_rounds),
    )
