"""A benchmark cluster without a frontend: workers run as subprocesses, and the router runs in this process."""

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from paceline.common.config.router import RouterConfig
from paceline.common.types.messages import RoundStats, TokenSource
from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.common.types.requests import Committed, Completed, Request, SamplingRequest, Started
from paceline.local.cluster import LocalWorkers
from paceline.local.spec import ClusterSpec
from paceline.router.router import Router

from bench.lib.progress import Step, progress

OFF = SpeculationParams(mode=SpeculationMode.OFF)


def fixed(drafter: str, k: int) -> SpeculationParams:
    """Request ``k`` draft tokens from ``drafter`` in every round."""
    return SpeculationParams(mode=SpeculationMode.FIXED, max_draft_tokens=k, drafter=drafter)


@dataclass(slots=True)
class Completion:
    """The output and timing of one request."""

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
    """Return the index of the first differing or missing token, or None if the sequences are equal."""
    pairs = itertools.zip_longest(ours, reference, fillvalue=-1)
    return next((index for index, (a, b) in enumerate(pairs) if a != b), None)


def differing_tokens(got: Sequence[Completion], expected: Sequence[Completion]) -> int:
    """Count the tokens that differ between completions of the same prompts, and print where each diverges."""
    num_differing = 0
    for number, (ours, plain) in enumerate(zip(got, expected, strict=True)):
        position = first_difference(ours.tokens, plain.tokens)
        if position is not None:
            print(f"prompt {number} diverges at position {position}")
            pairs = itertools.zip_longest(ours.tokens, plain.tokens, fillvalue=-1)
            num_differing += sum(a != b for a, b in pairs)
    return num_differing


@asynccontextmanager
async def cluster(spec: ClusterSpec, **router: object) -> AsyncIterator[Router]:
    """Start the workers of ``spec`` and connect a router. Keyword arguments are ``RouterConfig`` fields."""
    async with LocalWorkers(spec) as workers, connected(workers, **router) as ready:
        yield ready


@asynccontextmanager
async def connected(workers: LocalWorkers, **router: object) -> AsyncIterator[Router]:
    """Connect a router to running workers. Keyword arguments are ``RouterConfig`` fields."""
    addresses = {"verifiers": workers.verifiers, "drafts": workers.drafts}
    values = {**addresses, "cluster_token_file": workers.cluster_token_file, **router}
    instance = await Router.connect(RouterConfig.model_validate(values))
    try:
        yield instance
    finally:
        await instance.close()


async def complete(router: Router, request: Request) -> Completion:
    completion = Completion()
    started = time.perf_counter()
    async for event in router.generate(request):
        match event:
            case Started():
                completion.prompt_tokens = event.prompt_tokens
            case Committed():
                completion.tokens += event.verdict.tokens
                completion.sources += event.verdict.sources
                completion.text += event.verdict.text
            case Completed():
                completion.completed = event
    completion.seconds = time.perf_counter() - started
    return completion


async def complete_all(
    router: Router,
    texts: Sequence[str],
    sampling: SamplingRequest,
    speculation: SpeculationParams,
    *,
    concurrency: int = 1,
    label: str = "",
) -> list[Completion]:
    """Complete chat prompts, ``concurrency`` at a time, and return the completions in prompt order."""
    slots = asyncio.Semaphore(concurrency)

    async def complete_one(text: str, done: Step) -> Completion:
        async with slots:
            request = Request(messages=(("user", text),), sampling=sampling, speculation=speculation)
            completion = await complete(router, request)
            done()
            return completion

    with progress(label or "completions", len(texts)) as done:
        return list(await asyncio.gather(*(complete_one(text, done) for text in texts)))
