"""Keeps a cluster under load while faults are injected into its Redis server, one after another."""

import asyncio
import random
import statistics
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import cycle, pairwise
from typing import Any

from paceline.common.runtime.rpc.trust import Trust
from paceline.local.cluster import LocalCluster
from paceline.v1 import verifier_pb2 as pb
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub
from paceline_client import AsyncClient, GenerateOptions, Speculation

from bench.lib.arguments import prompts
from tests.acceptance.cache_faults.faults import Fault, RedisUnderTest
from tests.acceptance.chaos.probes import ProbeClient, ResponseRecord, sdk_sender
from tests.e2e.responses import fixed_length_options, fixed_speculation

REQUESTS_PER_STREAM = 2
"""Enough that the prompts of all streams together exceed a verifier's KV cache."""
OUTPUT_TOKENS = 24
DEADLINE_S = 900.0
"""The deadline of a request. It is generous because a shared machine can be slow, and only has to end lost requests."""
DETECTION_TIMEOUT_S = 60.0
"""The time within which a fault must show in the verifiers' counters."""
SPECULATIONS = (Speculation("off"), fixed_speculation("ngram"), Speculation())

Request = tuple[str, GenerateOptions]


@dataclass(slots=True)
class RequestStream:
    """A client that cycles through its requests, one at a time."""

    probes: list[ProbeClient]

    async def record_baseline(self) -> list[ResponseRecord]:
        return [await probe.record_baseline() for probe in self.probes]

    async def repeat_until(self, should_stop: Callable[[], bool]) -> None:
        for probe in cycle(self.probes):
            if should_stop():
                return
            await probe.request_once()


@dataclass(frozen=True, slots=True)
class Phase:
    """A period of the run, with the responses that overlap it and the increments of the Redis tier's counters."""

    name: str
    responses: Sequence[ResponseRecord] = field(repr=False)
    counts: Mapping[str, int] = field(default_factory=dict)

    @property
    def median_ttft_s(self) -> float:
        return statistics.median(times[1] - times[0] for times in self._timestamps)

    @property
    def max_itl_s(self) -> float:
        return max(later - earlier for times in self._timestamps for earlier, later in pairwise(times[1:]))

    @property
    def _timestamps(self) -> list[list[float]]:
        """The timestamps of each response that had at least one chunk."""
        return [response.timestamps for response in self.responses if len(response.timestamps) > 2]


def requests_per_stream(num_streams: int, prompt_chars: int) -> list[list[Request]]:
    """Return the requests of each stream, greedy and sampled. No two prompts share a prefix."""
    corpus = [prompt for category in prompts().values() for prompt in category]
    samplings = ("greedy", "sampled")
    requests: list[Request] = []
    for n in range(REQUESTS_PER_STREAM * num_streams):
        prompt = " ".join(random.Random(n).sample(corpus, len(corpus)))[:prompt_chars]
        options = fixed_length_options(samplings[n % 2], SPECULATIONS[n % 3], OUTPUT_TOKENS)
        requests.append((prompt, {**options, "timeout": DEADLINE_S}))
    return [requests[start : start + REQUESTS_PER_STREAM] for start in range(0, len(requests), REQUESTS_PER_STREAM)]


def make_streams(
    client: AsyncClient, requests: Iterable[Sequence[Request]], baselines: Sequence[RequestStream] = ()
) -> list[RequestStream]:
    """Create the streams. They expect the outputs that ``baselines`` recorded, if given."""
    streams = [
        RequestStream([ProbeClient(f"{text[:30]!r}…", sdk_sender(client, text, options)) for text, options in group])
        for group in requests
    ]
    for stream, baseline in zip(streams, baselines, strict=False):
        for probe, baseline_probe in zip(stream.probes, baseline.probes, strict=True):
            probe.expected = baseline_probe.expected
    return streams


async def redis_tier_counts(cluster: LocalCluster) -> Counter[str]:
    """Return the Redis tier's block counters, summed over all verifiers."""
    trust = Trust.load(cluster.cluster_token_file)
    total = Counter[str]()
    for address in cluster.verifiers:
        async with trust.channel(address) as channel:
            stub: Any = VerifierServiceStub(channel)  # type: ignore[no-untyped-call]
            description = await stub.DescribeCache(pb.DescribeCacheRequest(), timeout=DETECTION_TIMEOUT_S)
        for tier in description.tiers:
            if tier.name == "redis":
                total.update(tier.counters)
    return total


async def run_fault_phases(
    cluster: LocalCluster,
    streams: Sequence[RequestStream],
    redis: RedisUnderTest,
    faults: Sequence[Fault],
    phase_s: float,
) -> list[Phase]:
    """Run the streams through a cold phase, a warm phase and one phase per fault.

    A phase lasts ``phase_s``, and is extended until one of its expected counters has increased.
    """
    spans: list[tuple[str, float, float, Mapping[str, int]]] = []

    async def run_phase(name: str, *counters: str) -> None:
        print(f"phase {len(spans) + 1} of {len(faults) + 2}: {name}", file=sys.stderr, flush=True)
        started_at = time.monotonic()
        before = await redis_tier_counts(cluster)
        await asyncio.sleep(phase_s)
        while True:
            increments = await redis_tier_counts(cluster) - before
            if not counters or any(map(increments.get, counters)):
                break
            if time.monotonic() > started_at + DETECTION_TIMEOUT_S:
                break
            await asyncio.sleep(phase_s / 10)
        spans.append((name, started_at, time.monotonic(), increments))

    async def run_phases() -> None:
        await run_phase("cold")
        await run_phase("warm", "read")
        for fault in faults:
            async with fault.inject(redis):
                await run_phase(fault.name, *fault.counters)
            await asyncio.sleep(phase_s / 4)  # lets the verifiers write blocks again

    phases = asyncio.create_task(run_phases())
    await asyncio.gather(phases, *(stream.repeat_until(phases.done) for stream in streams))
    responses = [response for stream in streams for probe in stream.probes for response in probe.responses]
    return [
        Phase(name, [response for response in responses if response.overlaps(started_at, ended_at)], counts)
        for name, started_at, ended_at, counts in spans
    ]
