"""A verifier process on the fake engine, and requests that depend on its cache tiers."""

import asyncio
import itertools
import secrets
import statistics
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import psutil
from paceline.cache.prefixes.tiers import MAX_PROBE_INTERVAL_S
from paceline.common.runtime.rpc.trust import Trust
from paceline.common.types.errors import PacelineError
from paceline.common.types.requests import Request, SamplingRequest
from paceline.local.cluster import LocalWorkers
from paceline.local.spec import ClusterSpec
from paceline.router.router import Router
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub

from bench.lib import stats
from bench.lib.harness import OFF, Completion, complete, connected
from bench.lib.polling import TIMEOUT_S
from bench.lib.resources import Memory, process_memory

MODEL = "fake:order=256,step_ms=10,row_ms=1"
"""Each token depends on the whole prompt, so a wrong block changes the response."""
SETTINGS = ("verifier.engine.kv_tokens=1024", "verifier.cache.memory_bytes=4096", "verifier.cache.write=through")
"""The engine and the memory tier have evicted a prompt by the time it repeats."""
PROMPTS = [f"{number:03d} " * 34 for number in range(24)]  # four blocks each
SAMPLING = SamplingRequest(temperature=0, max_tokens=8, ignore_eos=True)
NUM_STREAMS = 4
UNCACHED_EVERY = 5  # these requests have a new cache salt, so their blocks are computed and written
STEADY_S = 1.25 * MAX_PROBE_INTERVAL_S  # a tier that was bypassed as slow gets another chance
VERIFIER = "verifier-0"

Responses = dict[str, list[int]]


@dataclass(slots=True)
class Phase:
    """The outcome of a period under load."""

    seconds: float = 0.0
    latencies_s: list[float] = field(default_factory=list)  # of correct responses
    failures: list[str] = field(default_factory=list)
    blocks: Counter[str] = field(default_factory=Counter)  # increments of the tier's counters


class LoadedVerifier:
    """Sends requests to one verifier, and follows the counters of the cache tier named ``tier``."""

    def __init__(self, workers: LocalWorkers, router: Router, tier: str) -> None:
        self._workers = workers
        self._router = router
        self._tier = tier
        self._process = psutil.Process(workers.processes[VERIFIER].pid)
        self._numbers = itertools.count()
        self._phases: list[Phase] = []

    @property
    def memory(self) -> Memory:
        """Excludes mapped files, whose pages the kernel may reclaim while the index grows."""
        total, files_mb = process_memory(self._process), self._process.memory_info().shared / 1e6
        return Memory(total.resident - files_mb, total.peak - files_mb)

    @property
    def log(self) -> str:
        return (self._workers.log_dir / f"{VERIFIER}.log").read_text()

    async def first_responses(self) -> Responses:
        """Request each prompt once. Nothing is cached yet, so these responses are the reference."""
        return {prompt: (await self._complete(prompt)).tokens for prompt in PROMPTS}

    async def run_phase(self, name: str, expected: Responses, event: Awaitable[object] | None = None) -> Phase:
        """Keep up the load until ``event`` has finished, or for STEADY_S, and print the outcome."""
        phase, before, started = Phase(), await self._counters(), time.perf_counter()
        finished = asyncio.Event()
        async with asyncio.TaskGroup() as streams:
            for _ in range(NUM_STREAMS):
                streams.create_task(self._stream(phase, expected, finished))
            await (asyncio.sleep(STEADY_S) if event is None else event)
            finished.set()
            phase.seconds = time.perf_counter() - started
            phase.blocks = await self._counters() - before
        self._phases.append(phase)
        latencies_ms = [1e3 * seconds for seconds in phase.latencies_s] or [float("nan")]
        print(
            f"{name}: {phase.seconds:.1f} s, {len(phase.latencies_s)} responses, {len(phase.failures)} failures; "
            f"median {statistics.median(latencies_ms):.0f} ms, longest {max(latencies_ms):.0f} ms; "
            f"{self._tier} blocks: {phase.blocks['read']} read, {phase.blocks['written']} written",
            *sorted(set(phase.failures))[:3],
            sep="\n  ",
            flush=True,
        )
        return phase

    def check_responses(self) -> bool:
        num_failed = sum(len(phase.failures) for phase in self._phases)
        total = num_failed + sum(len(phase.latencies_s) for phase in self._phases)
        return stats.at_most(f"requests that failed or differed, of {total},", num_failed if total else None, 0)

    async def _stream(self, phase: Phase, expected: Responses, finished: asyncio.Event) -> None:
        while not finished.is_set():
            number = next(self._numbers)
            prompt = PROMPTS[number % len(PROMPTS)]
            try:
                completion = await self._complete(prompt, "" if number % UNCACHED_EVERY else secrets.token_hex(32))
            except PacelineError as error:
                phase.failures.append(repr(error))
                await asyncio.sleep(0.1)  # an immediate error would otherwise never yield the event loop
                continue
            if completion.tokens == expected[prompt]:
                phase.latencies_s.append(completion.seconds)
            else:
                phase.failures.append(f"expected {expected[prompt]}, got {completion.tokens}")

    async def _complete(self, prompt: str, cache_salt: str = "") -> Completion:
        request = Request(text=prompt, sampling=SAMPLING, speculation=OFF, cache_salt=cache_salt, timeout_s=TIMEOUT_S)
        return await complete(self._router, request)

    async def _counters(self) -> Counter[str]:
        async with Trust.load(self._workers.cluster_token_file).channel(self._workers.verifiers[0]) as channel:
            stub: Any = VerifierServiceStub(channel)  # type: ignore[no-untyped-call]
            description = await stub.DescribeCache(pb.DescribeCacheRequest(), timeout=TIMEOUT_S)
        return next(Counter(dict(tier.counters)) for tier in description.tiers if tier.name == self._tier)


@asynccontextmanager
async def start_verifier(tier: str, **cache: object) -> AsyncIterator[LoadedVerifier]:
    """Start a verifier with these ``verifier.cache`` settings, and a router with the default timeouts."""
    settings = (*SETTINGS, *(f"verifier.cache.{name}={value}" for name, value in cache.items()))
    spec = ClusterSpec(model=MODEL, drafts=0, threads=1, settings=settings)
    async with LocalWorkers(spec) as workers, connected(workers) as router:
        yield LoadedVerifier(workers, router, tier)
