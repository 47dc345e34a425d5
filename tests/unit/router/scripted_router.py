"""A scripted router backend for testing the frontends."""

import asyncio
import re
from collections.abc import AsyncGenerator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from paceline.common.types.messages import Finish, FinishReason, RoundStats, TokenLogprobs, TokenSource, Verdict
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import (
    Chunk,
    Committed,
    Completed,
    Model,
    Request,
    SamplingRequest,
    Started,
    StreamEvent,
    Waits,
)
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.router.chat.turn import ChatTurn
from paceline.router.rounds.sessions.session import SessionSpec
from paceline.router.validation import DEFAULT_CONTEXT_LENGTH
from paceline.text.chat_format import ChatFormat
from paceline.text.codec import TextCodec
from paceline.text.output_processor import TokenReader

MODEL = Model("fake", "f" * 64, "c" * 64, 4096, ("ngram",), verifiers=1, drafts=1)
STOPPED = Finish(FinishReason.STOP, stop_token_id=2)


@dataclass(frozen=True, slots=True)
class Round:
    """One round of the script: its text, and what was drafted, verified and accepted."""

    text: str
    drafted: int = 0
    verified: int = 0
    accepted: int = 0

    def verdict(self) -> Verdict:
        if not self.verified:
            last = TokenSource.TARGET_ONLY
        else:
            last = TokenSource.BONUS if self.accepted == self.verified else TokenSource.CORRECTED
        sources = (*[TokenSource.ACCEPTED] * self.accepted, last)
        return Verdict(
            tuple(range(len(sources))), sources, self.verified, self.accepted, self.text, verifier_model_id="fake"
        )


ROUNDS = (Round("Once "), Round("upon a ", 4, 3, 2), Round("time", 3, 3, 3), Round(".", 2, 2, 0))


@dataclass(slots=True)
class ScriptedRouter:
    """Responds to every request with the same rounds.

    ``refuse`` is raised before the first event and ``fail`` after the last round. With ``hold``, the generator waits
    after its rounds until it is closed.
    """

    rounds: Sequence[Round] = ROUNDS
    finish: Finish = STOPPED
    pause_s: float = 0.0
    refuse: Exception | None = None
    fail: Exception | None = None
    hold: bool = False
    served: tuple[Model, ...] = (MODEL,)
    requests: list[Request] = field(default_factory=list)
    asked: asyncio.Event = field(default_factory=asyncio.Event)
    """Set by the first request."""
    closed: asyncio.Event = field(default_factory=asyncio.Event)
    """Set when a generator is closed before completion."""
    shut: bool = False

    async def stream(self, request: Request, meter: object = None) -> AsyncGenerator[StreamEvent]:
        self.requests.append(request)
        self.asked.set()
        if self.refuse is not None:
            raise self.refuse
        try:
            async for event in self._events(request):
                yield event
        except GeneratorExit, asyncio.CancelledError:
            self.closed.set()
            raise

    async def _events(self, request: Request) -> AsyncGenerator[StreamEvent]:
        seed = request.sampling.seed or 7
        session = "session-1"
        model = MODEL
        prompt = request.tokens or (1, 2, 3)
        yield Started(
            request.request_id or "made", session, "fake", model.fingerprint, model.numerics_class, prompt, seed, 1
        )
        stats, index = RoundStats(), 0
        for number, scripted in enumerate(self.rounds, start=1):
            await asyncio.sleep(self.pause_s)
            verdict = _scored(scripted.verdict(), request.sampling, prompt if not index else ())
            stats.add(verdict, scripted.drafted, missed=False)
            yield Chunk.of([_committed(scripted, verdict, index, number)])
            index += len(verdict.tokens)
        if self.fail is not None:
            raise self.fail
        if self.hold:
            await asyncio.Event().wait()
        yield Completed(self.finish, len(prompt), index, stats, Waits(10, 20, 30, 40))

    def longest_context(self) -> int:
        return max((model.context_length for model in self.models()), default=DEFAULT_CONTEXT_LENGTH)

    def models(self, tenant: str = "", quota: object = None) -> Sequence[Model]:
        return self.served

    def token_reader(self, started: Started, prompt: Sequence[int]) -> TokenReader:
        return _Names()

    async def tokenizer_model(self, request: Request) -> str:
        return request.model

    def codec(self, model: str, model_digest: str = "") -> tuple[TextCodec | None, int]:
        return TextCodec(fake_tokenizer_files()), MODEL.context_length

    def chat_format(self, model: str) -> ChatFormat:
        return ChatFormat()

    def record_rejection(self, request: Request, error: Exception) -> None:
        pass

    def num_requests(self, tenant: str) -> int:
        return 0

    def refusal(self) -> str:
        return ""

    def stats(self) -> Mapping[str, Any]:
        return {"sessions": 0}

    async def close(self, grace_s: float) -> None:
        self.shut = True


class _Names:
    """Token 7 reads "t7"."""

    def read(self, token: int) -> str:
        return f"t{token}"

    feed = read

    def is_text(self, token: int) -> bool:
        return True


def _scored(verdict: Verdict, sampling: SamplingRequest, prompt: Sequence[int]) -> Verdict:
    """Add the requested log probabilities: -t for token t, with 50, 51, … as the top tokens."""

    def scores(tokens: Sequence[int], num_top: int) -> tuple[TokenLogprobs, ...]:
        top = tuple(range(50, 50 + num_top))
        return tuple(TokenLogprobs(-float(token), 9, top, tuple(-0.5 * i for i in range(num_top))) for token in tokens)

    if sampling.logprobs is not None:
        verdict = replace(verdict, logprobs=scores(verdict.tokens, sampling.logprobs))
    if sampling.prompt_logprobs is not None:
        verdict = replace(verdict, prompt_logprobs=scores(prompt[1:], sampling.prompt_logprobs))
    return verdict


def _committed(scripted: Round, verdict: Verdict, index: int, number: int) -> Committed:
    return Committed(
        index=index,
        verdict=verdict,
        round_id=number,
        lease_epoch=1,
        drafted=scripted.drafted,
        drafter="ngram" if scripted.drafted else "",
        proposer_model_id="ngram" if scripted.accepted else "",
    )


MARKERS = re.compile(r"<\|python_tag\|>|\[TOOL_CALLS\]|.", re.DOTALL)  # special tokens, or one character per token
SPECIAL = {"<|python_tag|>": 0x110000, "[TOOL_CALLS]": 0x110001}


@dataclass(slots=True)
class FixedTextRouter(ScriptedRouter):
    """Generates a fixed text, ``per_round`` tokens at a time. Like a verifier, it omits special tokens from text."""

    output: str = ""
    per_round: int = 3
    tools_as: str = "hermes"

    async def _events(self, request: Request) -> AsyncGenerator[StreamEvent]:
        turn = ChatTurn(request, ChatFormat(self.tools_as))
        self.requests[-1] = turn.request
        session = SessionSpec("s-1", (1, 2, 3), SamplingParams(), request.speculation)
        turn = await turn.for_choice(session, lambda _: _Characters(), ())
        yield Started(request.request_id, "s-1", "fake", MODEL.fingerprint, MODEL.numerics_class, (1, 2, 3), 7, 1)
        tokens = MARKERS.findall(self.output)
        for index in range(0, len(tokens), self.per_round):
            chunk = tokens[index : index + self.per_round]
            spelled = "".join(token for token in chunk if token not in SPECIAL)
            numbers = tuple(SPECIAL.get(token) or ord(token) for token in chunk)
            sources = (TokenSource.ACCEPTED,) * (len(chunk) - 1) + (TokenSource.CORRECTED,)
            finish = Finish(self.finish.reason) if index + self.per_round >= len(tokens) else None
            verdict = Verdict(numbers, sources, len(chunk), len(chunk) - 1, spelled, finish, verifier_model_id="fake")
            yield turn.parse(Chunk.of([Committed(index, verdict, index, 1)]))
        yield turn.parse(Completed(self.finish, 3, len(tokens), RoundStats()))


class _Characters:
    def special_tokens_in(self, texts):
        return {token: name for name, token in SPECIAL.items() if any(name in text for text in texts)}

    def is_text(self, token):
        return token not in SPECIAL.values()

    def feed(self, token):
        return {number: text for text, number in SPECIAL.items()}.get(token) or chr(token)

    def feed_known(self, tokens):
        return None

    def flush(self):
        return ""
