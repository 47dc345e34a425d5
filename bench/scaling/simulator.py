"""Measures the speed of the cluster simulator, and its accuracy against real clusters.

Parts:
- large: 100 verifiers with about 10,000 sessions for ten minutes, simulated event by event and with the fluid
  approximation. The fluid approximation is also timed on a cluster ten times as large.
- sleeping, demo: a real cluster is profiled as by `paceline simulate --measure`. Other prompts are then served at three
  concurrency levels, with K fixed at 4 and one cohort, and the same load is simulated. `sleeping` uses fake engines
  that sleep through each step. `demo` uses the demo model, whose processes compete for the cores.

--quick uses fewer and shorter requests, and simulates a third of the ten minutes.

Bars:
- large: the event simulation takes at most half of the simulated time. The fluid approximation is within 3 % of it in
  every figure but the TTFT, which is only printed.
- sleeping: simulated throughput and median ITL are within 10 % of the real ones.
- demo: they are within 20 %.
"""

import asyncio
import statistics
import sys
import time
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from paceline.autoscaler.capacity_simulator.profiling import TimedCompletion, measure, time_completion
from paceline.autoscaler.capacity_simulator.scenario import Scenario
from paceline.autoscaler.capacity_simulator.simulation import simulate
from paceline.autoscaler.capacity_simulator.workload import Arrivals
from paceline.autoscaler.planning.settings import Profile
from paceline.common.files.prompts import Prompt
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline_client import AsyncClient, Speculation

from bench.lib import stats
from bench.lib.arguments import LONG_DRAFT_DEADLINE, NO_PREFIX_CACHING, base_parser, mixed
from bench.lib.progress import Step, progress
from bench.lib.report import benchmark_run


class RealCluster(NamedTuple):
    spec: ClusterSpec
    drafter: str
    concurrency_levels: tuple[int, ...]
    tolerance: float


class Sizes(NamedTuple):
    output_tokens: int
    min_requests: int  # per concurrency level
    large_duration_s: int


K = 4
FULL = Sizes(output_tokens=96, min_requests=10, large_duration_s=600)
QUICK = Sizes(output_tokens=48, min_requests=5, large_duration_s=200)
PROFILE_PROMPTS = 30
SETTINGS = (NO_PREFIX_CACHING, LONG_DRAFT_DEADLINE)
SLEEPING = ClusterSpec(
    model="fake:step_ms=30,row_ms=0.3,eos=0,order=8",
    draft_model="fake:quality=0.9,step_ms=2,eos=0,order=8",
    threads=1,
    settings=SETTINGS,
)
CLUSTERS = {
    "sleeping": RealCluster(SLEEPING, "model", (2, 8, 16), tolerance=0.1),
    "demo": RealCluster(ClusterSpec(threads=2, settings=SETTINGS), "dspark", (1, 3, 6), tolerance=0.2),
}
FLUID_TOLERANCE = 0.03
FLUID_FIGURES = ("tokens_per_s", "sessions", "itl_p50_ms", "verifiers_busy_%", "tokens_per_round")


def check_close(name: str, estimate: float, reference: float, tolerance: float | None) -> bool:
    """Print an estimate's relative error, and judge it if there is a tolerance."""
    error = estimate / reference - 1
    print(f"  {name}: {estimate:.5g} against {reference:.5g}, {error:+.1%}", flush=True)
    return tolerance is None or stats.at_most(f"{name}, relative error", abs(error), tolerance)


async def check_real_cluster(name: str, sizes: Sizes) -> bool:
    spec, drafter, concurrency_levels, tolerance = CLUSTERS[name]
    tokens = sizes.output_tokens
    prompts = [Prompt((text,)) for text in mixed(70)]
    met = True
    print(f"{name}: starting the cluster", file=sys.stderr, flush=True)
    async with LocalCluster(spec) as cluster, AsyncClient(cluster.grpc_address) as client:
        print(f"{name}: measuring its profile", file=sys.stderr, flush=True)
        profile = await measure(client, prompts[:PROFILE_PROMPTS], k=K, drafter=drafter, tokens=tokens)
        print(f"{name}: {profile.model_dump_json(exclude_unset=True)}", flush=True)
        for concurrency in concurrency_levels:
            test_prompts = prompts[PROFILE_PROMPTS:][: max(sizes.min_requests, 2 * concurrency)]
            started = time.monotonic()
            completions = await serve(client, test_prompts, concurrency, drafter, tokens)
            round_times = [completion.round_times for completion in completions]
            real_throughput = tokens * len(completions) / (max(times[-1] for times in round_times) - started)
            real_itl_ms = statistics.median(1e3 * (times[-1] - times[0]) / (tokens - 1) for times in round_times)
            prompt_lens = [completion.prompt_tokens for completion in completions]
            throughput, itl_ms = simulate_load(profile, prompt_lens, concurrency, tokens)
            label = f"{name}, concurrency {concurrency}"
            met &= check_close(f"{label}, tokens/s", throughput, real_throughput, tolerance)
            met &= check_close(f"{label}, median ITL in ms", itl_ms, real_itl_ms, tolerance)
    return met


async def serve(
    client: AsyncClient, prompts: Sequence[Prompt], concurrency: int, drafter: str, output_tokens: int
) -> list[TimedCompletion]:
    slots = asyncio.Semaphore(concurrency)

    async def serve_one(prompt: Prompt, step: Step) -> TimedCompletion:
        async with slots:
            completion = await time_completion(client, prompt, output_tokens, Speculation("fixed", K, drafter))
        step()
        return completion

    with progress(f"requests at concurrency {concurrency}", len(prompts)) as step:
        return list(await asyncio.gather(*(serve_one(prompt, step) for prompt in prompts)))


def simulate_load(
    profile: Profile, prompt_lens: Sequence[int], concurrency: int, output_tokens: int
) -> tuple[float, float]:
    """Return tokens per second and the median ITL in ms, averaged over ten seeds. All requests arrive at once."""
    count = len(prompt_lens)
    profile = profile.model_copy(update={"max_sessions": concurrency, "step_tokens": 256})
    arrivals = Arrivals(np.zeros(count), np.array(prompt_lens), np.full(count, output_tokens), np.ones(count), 1.0)
    results = []
    for seed in range(10):
        scenario = Scenario(profile=profile, verifiers=1, fixed_k=True, queue_timeout_s=3600, seed=seed)
        latencies = simulate(scenario, arrivals=arrivals).latencies
        duration_s = (latencies.ttft_s + latencies.itl_s * (output_tokens - 1)).max()
        results.append((count * output_tokens / duration_s, 1e3 * np.median(latencies.itl_s)))
    throughput, itl_ms = np.mean(results, 0)
    return throughput, itl_ms


def simulate_large(scale: int, duration_s: int, *, fluid: bool) -> tuple[dict[str, float], float]:
    """Simulate ``100 * scale`` verifiers. Return the summary and the seconds taken."""
    workload = {"rate": 540, "prompt_tokens": 300, "output_tokens": 400, "duration_s": duration_s, "scale": scale}
    fields: dict[str, Any] = {"workload": workload, "profile": {"max_sessions": 256}, "fluid": fluid}
    scenario = Scenario(verifiers=100 * scale, drafts=30 * scale, **fields)
    label = f"{'fluid' if fluid else 'event'} simulation of {scenario.verifiers} verifiers"
    started = time.monotonic()
    with progress(f"{label}: intervals", round(duration_s / scenario.goals.interval_s)) as step:
        summary = simulate(scenario, progress=lambda _: step()).summary()
    elapsed_s = time.monotonic() - started
    print(f"{label}, {summary['sessions']:.0f} sessions: {elapsed_s:.0f} s", flush=True)
    return summary, elapsed_s


def check_large(duration_s: int) -> bool:
    exact, exact_s = simulate_large(1, duration_s, fluid=False)
    fluid, _ = simulate_large(1, duration_s, fluid=True)
    met = [check_close(name, fluid[name], exact[name], FLUID_TOLERANCE) for name in FLUID_FIGURES]
    check_close("ttft_p50_ms", fluid["ttft_p50_ms"], exact["ttft_p50_ms"], None)
    simulate_large(10, duration_s, fluid=True)
    return stats.goal_at_most(f"seconds to simulate {duration_s} s event by event", exact_s, duration_s / 2) and all(
        met
    )


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--only", choices=("large", *CLUSTERS), help="run only this part")
    with benchmark_run(options) as arguments:
        sizes = QUICK if arguments.quick else FULL
        parts = [arguments.only] if arguments.only else ["large", *CLUSTERS]
        met = [
            check_large(sizes.large_duration_s) if part == "large" else asyncio.run(check_real_cluster(part, sizes))
            for part in parts
        ]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
