"""What to do with a cluster that has just come up, and what speculation gains on it."""

from __future__ import annotations

import asyncio
import contextlib
import json
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

from paceline_client import AsyncClient, Chunk, PacelineError, Speculation

from paceline.cli.answer import BRIEFLY
from paceline.cli.status import GRPC
from paceline.drafters.selection import LOOKUPS, auto_model, default_drafter, drafter_names
from paceline.nouns.workers import AUTO
from paceline.runtime.config import DraftConfig

SAMPLE_TOKENS = 48
CONNECT_S = 10.0
SAMPLE_S = 60.0  # an answer that takes longer isn't waited for
FEW = 0.1  # of an answer's rounds, that had drafts
_HINT = "`paceline eval FOLDER` tells more, of prompts of yours"


def next_steps(http_url: str, grpc_address: str, model: str, *, keys: bool) -> Iterator[str]:
    """What somebody may do next, a line each.

    Args:
        keys: whether requests need one.
    """
    at = "" if grpc_address == GRPC else f" --address {grpc_address}"
    body = json.dumps({"model": model, "messages": [{"role": "user", "content": "Why is the sky blue?"}]})
    key = ' -H "authorization: Bearer $PACELINE_API_KEY"' if keys else ""
    yield f"in a browser   {http_url}/"
    yield f"here           paceline chat{at}"
    yield f"from programs  curl {http_url}/v1/chat/completions{key} -H 'content-type: application/json' -d '{body}'"
    yield f"how it does    paceline status{at} --watch"


def active_drafters(config: DraftConfig, router_default: str) -> str:
    """The drafters that requests get by default, and those that they must name."""
    names, default = drafter_names(config), router_default or default_drafter(config)
    if default not in names:
        return f"none: the default drafter {default} is not among {', '.join(names)}"
    active = [name for name in names if name in {*LOOKUPS, auto_model(config)}] if default == AUTO else [default]
    line = ", ".join(f"model ({config.engine.model})" if name == "model" and config.engine else name for name in active)
    others = ", ".join(name for name in names if name not in {*active, AUTO})
    return ("auto: " if default == AUTO else "") + line + (f"; only on request: {others}" if others else "")


async def wait_for_drafters(address: str) -> None:
    """A router is ready once it has a verifier; measuring before it has a draft worker would understate the gain."""
    with contextlib.suppress(TimeoutError, PacelineError):  # the measurement reports what is wrong
        async with asyncio.timeout(CONNECT_S), AsyncClient(address, retry=BRIEFLY) as client:
            while not any(model.drafts for model in await client.models()):  # noqa: ASYNC110  # remote state
                await asyncio.sleep(0.1)


@dataclass(slots=True)
class TimedAnswers:
    """Answers of one way, with drafts or without."""

    tokens: int = 0  # after the first round of each, whose time is the prompt's
    seconds: float = 0.0
    rounds: int = 0
    verify_rounds: int = 0
    committed: int = 0  # in these
    drafters: set[str] = field(default_factory=set)  # whose drafts were accepted

    @property
    def rate(self) -> float:
        """Tokens a second."""
        return self.tokens / self.seconds if self.seconds else 0.0

    def add(self, other: TimedAnswers) -> None:
        """Include further answers."""
        self.tokens += other.tokens
        self.seconds += other.seconds
        self.rounds += other.rounds
        self.verify_rounds += other.verify_rounds
        self.committed += other.committed
        self.drafters |= other.drafters


async def measured(address: str, prompts: Sequence[str]) -> str:
    """What speculation gains on a few short answers: a sentence, or why there is none."""
    plain, drafted = TimedAnswers(), TimedAnswers()
    try:
        async with AsyncClient(address, retry=BRIEFLY, timeout=SAMPLE_S) as client:
            for prompt in prompts:
                await timed_answer(client, prompt, "off", plain, SAMPLE_TOKENS)
                await timed_answer(client, prompt, "auto", drafted, SAMPLE_TOKENS)
    except PacelineError as error:
        return f"not measured: {error}; {_HINT}"
    return gain(plain, drafted)


async def timed_answer(
    client: AsyncClient, prompt: str, mode: Literal["off", "auto"], run: TimedAnswers, max_tokens: int
) -> list[Chunk]:
    """Generate a greedy answer and add its timing to ``run``."""
    # With continuations, a repeated prompt would be drafted from its earlier answer and inflate the gain.
    speculation = Speculation(mode, continuations=False)
    chunks = []
    messages = [{"role": "user", "content": prompt}]
    stream = client.stream(messages=messages, temperature=0, max_tokens=max_tokens, speculation=speculation)
    began: float | None = None
    async with stream:
        async for chunk in stream:
            chunks.append(chunk)
            run.rounds += 1
            if chunk.verified:
                run.verify_rounds += 1
                run.committed += len(chunk.tokens)
            if chunk.accepted:
                run.drafters.add(chunk.drafter)
            if began is None:
                began = time.monotonic()
            else:
                run.tokens += len(chunk.tokens)
    if began is not None:
        run.seconds += time.monotonic() - began
    return chunks


def gain(plain: TimedAnswers, drafted: TimedAnswers) -> str:
    """The sentence for what was measured."""
    if not plain.rate or not drafted.rate:
        return f"not measured: the answers were too short; {_HINT}"
    times = f"{drafted.rate / plain.rate:.2f} times as fast as without ({plain.rate:.3g} → {drafted.rate:.3g} tokens/s)"
    if drafted.verify_rounds < FEW * drafted.rounds:
        return f"tried, and left off where it doesn't pay: {times} on sample answers; {_HINT}"
    who = ", ".join(sorted(drafted.drafters)) or "no drafter"
    tau = drafted.committed / drafted.verify_rounds
    return f"{times} on sample answers, τ {tau:.2f}, drafts of {who}; {_HINT}"
