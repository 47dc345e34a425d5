"""Checks that a failing Redis cache tier costs only time.

16 clients send requests to two verifiers with small local caches, so that repeated prompts are read from a private
Redis server. The server is killed, paused, flushed and filled, and its values are truncated, bit-flipped and swapped.
Every response is compared with that of a cluster without a prefix cache.

Bars: no response is lost or differs in any token. In every phase, the median TTFT and the longest ITL are at most twice
those without a cache, plus the Redis time budget of 0.2 s. Every fault shows in the verifiers' counters.

--quick injects every fault, for 2 s instead of 10 s.
"""

import asyncio
import sys
from argparse import Namespace
from collections import Counter
from collections.abc import Sequence

from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline_client import AsyncClient

from bench.lib import stats
from bench.lib.arguments import NO_PREFIX_CACHING, parser
from bench.lib.progress import track
from bench.lib.report import benchmark_run
from tests.acceptance.cache_faults.faults import FAULTS, RedisUnderTest
from tests.acceptance.cache_faults.workload import (
    Phase,
    RequestStream,
    make_streams,
    requests_per_stream,
    run_fault_phases,
)
from tests.acceptance.chaos.probes import ResponseOutcome

NUM_STREAMS = 16
PROMPT_CHARS = 600  # three KV blocks with the demo model
PHASE_S = 10.0
SHORT_PHASE_S = 2.0
REDIS_BUDGET_S = 0.2
REDIS_BYTES = 256 << 20
NOISE_FACTOR = 2.0
"""The slowdown allowed for other causes, such as a shared machine or prefills that coincide."""
COMMON_SETTINGS = ("verifier.engine.kv_tokens=2048", "verifier.cache.write=through")
"""The KV cache is so small that a verifier has evicted a prompt by the time it repeats."""
NO_CACHE = ("verifier.cache.memory_bytes=0", NO_PREFIX_CACHING)
MAX_FAILURES_PRINTED = 5


def make_cluster(arguments: Namespace, *settings: str) -> LocalCluster:
    """Create a cluster of two verifiers and a draft worker without a draft model."""
    spec = ClusterSpec(
        model=arguments.model,
        verifiers=2,
        threads=arguments.threads,
        drafter_checkpoint="none",
        settings=(*COMMON_SETTINGS, *settings),
    )
    return LocalCluster(spec)


async def measure(arguments: Namespace) -> bool:
    requests = requests_per_stream(arguments.streams, arguments.characters)
    print("starting the cluster without a cache", file=sys.stderr, flush=True)
    async with make_cluster(arguments, *NO_CACHE) as cluster, AsyncClient(cluster.grpc_address) as client:
        baselines = make_streams(client, requests)
        tasks = [asyncio.create_task(stream.record_baseline()) for stream in baselines]
        uncached = Phase("no cache", [response for task in track(tasks, "baseline streams") for response in await task])
    print("starting the cluster with Redis", file=sys.stderr, flush=True)
    async with RedisUnderTest(REDIS_BYTES) as redis:
        cache = {"memory_bytes": arguments.memory, "redis": redis.url, "redis_budget_ms": 1e3 * REDIS_BUDGET_S}
        settings = [f"verifier.cache.{name}={value}" for name, value in cache.items()]
        async with make_cluster(arguments, *settings) as cluster, AsyncClient(cluster.grpc_address) as client:
            streams = make_streams(client, requests, baselines)
            phase_s = SHORT_PHASE_S if arguments.short or arguments.quick else PHASE_S
            phases = await run_fault_phases(cluster, streams, redis, FAULTS, phase_s)
    print_table([uncached, *phases])
    return check_bars(streams, uncached, phases)


def print_table(phases: Sequence[Phase]) -> None:
    print(f"{'Redis':17}responses  lost  different  median TTFT, ms  longest ITL, ms   Redis tier counters")
    for phase in phases:
        outcomes = Counter(response.outcome for response in phase.responses)
        counters = ", ".join(f"{count} {name}" for name, count in phase.counts.items() if count)
        print(
            f"{phase.name:18}{outcomes.total():8}{outcomes[ResponseOutcome.LOST]:6}"
            f"{outcomes[ResponseOutcome.DIFFERENT]:11}"
            f"{1e3 * phase.median_ttft_s:17.0f}{1e3 * phase.max_itl_s:17.0f}   {counters}"
        )


def check_bars(streams: Sequence[RequestStream], uncached: Phase, phases: Sequence[Phase]) -> bool:
    """Print the first failures and the bars. Return whether all bars are met."""
    responses = [(probe, response) for stream in streams for probe in stream.probes for response in probe.responses]
    failed = [(probe, response) for probe, response in responses if response.outcome is not ResponseOutcome.IDENTICAL]
    for probe, response in failed[:MAX_FAILURES_PRINTED]:
        print(f"{probe.name}: {response.outcome.value}: {response.detail}")
    ttft_s = max(phase.median_ttft_s for phase in phases)
    itl_s = max(phase.max_itl_s for phase in phases)
    ttft_bar_s = NOISE_FACTOR * uncached.median_ttft_s + REDIS_BUDGET_S
    itl_bar_s = NOISE_FACTOR * uncached.max_itl_s + REDIS_BUDGET_S
    counts = {phase.name: phase.counts for phase in phases}
    undetected = [fault.name for fault in FAULTS if not fault.shows_in(counts[fault.name])]
    return stats.bars(
        {
            f"no response lost or different: {len(failed)} of {len(responses)}": bool(responses) and not failed,
            f"median TTFT of the slowest phase at most {ttft_bar_s:.2f} s: {ttft_s:.2f}": ttft_s <= ttft_bar_s,
            f"longest ITL at most {itl_bar_s:.2f} s: {itl_s:.2f}": itl_s <= itl_bar_s,
            f"faults missing from the counters: {'; '.join(undetected) or 'none'}": not undetected,
        }
    )


def main() -> int:
    options = parser(__doc__)
    options.set_defaults(threads=1)
    options.add_argument("--short", action="store_true", help="inject each fault for 2 s instead of 10 s")
    options.add_argument("--streams", type=int, default=NUM_STREAMS, help="concurrent clients (default: %(default)s)")
    options.add_argument(
        "--characters", type=int, default=PROMPT_CHARS, help="prompt length in characters (default: %(default)s)"
    )
    options.add_argument(
        "--memory",
        type=int,
        default=4 << 20,
        metavar="BYTES",
        help="size of each verifier's memory tier (default: %(default)s)",
    )
    with benchmark_run(options) as arguments:
        met = asyncio.run(measure(arguments))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
