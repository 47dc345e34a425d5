"""A cluster for benches: real workers in processes of their own, the router's core in this one."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from paceline.config.router import RouterConfig
from paceline.local.cluster import LocalWorkers
from paceline.local.spec import ClusterSpec
from paceline.router.router import Router
from paceline.types.messages import RoundStats, TokenSource
from paceline.types.params import SpeculationMode, SpeculationParams
from paceline.types.requests import Committed, Completed, Request, SamplingRequest, Started

from bench.lib.progress import Step, progress

OFF = SpeculationParams(mode=SpeculationMode.OFF)


def fixed(drafter: str, k: int) -> SpeculationParams:
    """Always ask ``drafter`` for ``k`` tokens."""
    return SpeculationParams(mode=SpeculationMode.FIXED, max_draft_tokens=k, drafter=drafter)


@dataclass(slots=True)
class Completion:
    """One answer, and where its time went."""

    prompt_tokens: tuple[int, ...] = ()
    tokens: list[int] = field(default_factory=list)
    sources: list[TokenSource] = field(default_factory=list)
    text: str = ""
    completed: Completed | None = None
    seconds: float = 0.0

    @property
    def stats(self) -> RoundStats:
        assert self.completed is not None
        return self.completed.stats


def first_difference(ours: Sequence[int], reference: Sequence[int]) -> int | None:
    """Index of the first differing token, the end of the shorter one included; None if they are the same."""
    pairs = itertools.zip_longest(ours, reference, fillvalue=-1)
    return next((index for index, (a, b) in enumerate(pairs) if a != b), None)


def differing_tokens(got: Sequence[Completion], expected: Sequence[Completion]) -> int:
    """Tokens that differ between answers to the same prompts; prints where each answer begins to."""
    differing = 0
    for number, (ours, plain) in enumerate(zip(got, expected, strict=True)):
        where = first_difference(ours.tokens, plain.tokens)
        if where is not None:
            print(f"prompt {number} differs from position {where} on")
            pairs = itertools.zip_longest(ours.tokens, plain.tokens, fillvalue=-1)
            differing += sum(a != b for a, b in pairs)
    return differing


@asynccontextmanager
async def cluster(spec: ClusterSpec, **router: object) -> AsyncIterator[Router]:
    """Workers as ``spec`` says and a connected router with the given configuration fields."""
    async with LocalWorkers(spec) as workers, connected(workers, **router) as ready:
        yield ready


@asynccontextmanager
async def connected(workers: LocalWorkers, **router: object) -> AsyncIterator[Router]:
    """The same for workers that are there."""
    workers_of = {"verifiers": workers.verifiers, "drafts": workers.drafts}
    values = {**workers_of, "cluster_token_file": workers.cluster_token_file, **router}
    made = await Router.connect(RouterConfig.model_validate(values))
    try:
        yield made
    finally:
        await made.close()


async def complete(router: Router, request: Request) -> Completion:
    """Generate one answer."""
    out = Completion()
    started = time.perf_counter()
    async for event in router.generate(request):
        match event:
            case Started():
                out.prompt_tokens = event.prompt_tokens
            case Committed():
                out.tokens += event.verdict.tokens
                out.sources += event.verdict.sources
                out.text += event.verdict.text
            case Completed():
                out.completed = event
    out.seconds = time.perf_counter() - started
    return out


async def complete_all(
    router: Router,
    texts: Sequence[str],
    sampling: SamplingRequest,
    speculation: SpeculationParams,
    *,
    concurrency: int = 1,
    label: str = "",
) -> list[Completion]:
    """Answer chat prompts, ``concurrency`` at a time, in the order of the prompts."""
    places = asyncio.Semaphore(concurrency)

    async def one(text: str, done: Step) -> Completion:
        async with places:
            messages = (("user", text),)
            out = await complete(router, Request(messages=messages, sampling=sampling, speculation=speculation))
            done()
            return out

    with progress(label or "answers", len(texts)) as done:
        return list(await asyncio.gather(*(one(text, done) for text in texts)))
