"""Is the simulator near a real cluster, and the fluid near the simulator? And how long do they take?

**Near.** A cluster's profile is measured as ``paceline simulate --measure`` does. Then other prompts are answered, so
many at once, with K fixed at 4 and one cohort, really and simulated. Engines that sleep: within 10 % in tokens a second
and in the median time between tokens. The demo model, whose processes share the cores: within 20 %.

**Large.** 100 verifiers with about 10,000 sessions for ten minutes, event by event, in under five minutes; the same as
a fluid, within 3 % in all but the time to the first token, which is printed; and a fluid of ten times that.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import time
from collections.abc import Sequence
from typing import Any

import numpy as np
from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline.scaling.planning.settings import Profile
from paceline.scaling.simulator.profiling import TimedCompletion, measure, time_completion
from paceline.scaling.simulator.scenario import Scenario
from paceline.scaling.simulator.simulation import simulate
from paceline.scaling.simulator.workload import Arrivals
from paceline_client import AsyncClient, Speculation

from bench.lib.arguments import LONG_DRAFT_DEADLINE, NO_PREFIX_CACHING, base_parser, mixed
from bench.lib.report import benchmark_run

K, TOKENS = 4, 96
SETTINGS = (NO_PREFIX_CACHING, LONG_DRAFT_DEADLINE, "router.cohorts=1")
SLEEPING = ClusterSpec(
    model="fake:step_ms=30,row_ms=0.3,eos=0,order=8", draft_model="fake:quality=0.9,step_ms=2,eos=0,order=8", threads=1,
    settings=SETTINGS,
)  # fmt: skip
CLUSTERS = {  # and their drafter, answers at once, and bar
    "sleeping": (SLEEPING, "model", (2, 8, 16), 0.1),
    "demo": (ClusterSpec(threads=2, settings=SETTINGS), "dspark", (1, 3, 6), 0.2),
}
FLUID_BAR, SECONDS_BAR = 0.03, 300
MEANS = ("tokens_per_s", "sessions", "itl_p50_ms", "verifiers_busy_%", "tokens_per_round")


def within(name: str, found: float, true: float, bar: float | None) -> bool:
    met = bar is None or abs(found / true - 1) <= bar
    verdict = "" if bar is None else f"; bar: within {bar:.0%} {'met' if met else 'MISSED'}"
    print(f"  {name}: {found:.5g} for {true:.5g}, {found / true - 1:+.1%}{verdict}", flush=True)
    return met


async def near(name: str) -> bool:
    spec, drafter, loads, bar = CLUSTERS[name]
    prompts, met = mixed(70), True
    async with LocalCluster(spec) as cluster, AsyncClient(cluster.grpc_address) as client:
        profile = await measure(client, prompts[:30], k=K, drafter=drafter, tokens=TOKENS)
        print(f"{name}: {profile.model_dump_json(exclude_unset=True)}")
        for load in loads:
            began = time.monotonic()
            answers = await answered(client, prompts[30:][: max(10, 2 * load)], load, drafter)
            speed, between_ms = simulated(profile, [each.prompt_tokens for each in answers], load)
            real_speed = TOKENS * len(answers) / (max(each.round_times[-1] for each in answers) - began)
            real_ms = statistics.median(
                1e3 * (each.round_times[-1] - each.round_times[0]) / (TOKENS - 1) for each in answers
            )
            met &= within(f"{load} at once, tokens/s", speed, real_speed, bar)
            met &= within(f"{load} at once, median ms between tokens", between_ms, real_ms, bar)
    return met


async def answered(client: AsyncClient, prompts: Sequence[str], load: int, drafter: str) -> list[TimedCompletion]:
    places = asyncio.Semaphore(load)

    async def one(prompt: str) -> TimedCompletion:
        async with places:
            return await time_completion(client, prompt, TOKENS, Speculation("fixed", K, drafter))

    return list(await asyncio.gather(*map(one, prompts)))


def simulated(profile: Profile, prompts: Sequence[int], load: int) -> tuple[float, float]:
    """Tokens a second and median milliseconds between them, over ten seeds. All come at once, for so many places."""
    count, sized = len(prompts), profile.model_copy(update={"max_sessions": load, "step_tokens": 256})
    asked, found = Arrivals(np.zeros(count), np.array(prompts), np.full(count, TOKENS), np.ones(count), 1.0), []
    for seed in range(10):
        scenario = Scenario(profile=sized, verifiers=1, fixed_k=True, queue_timeout_s=3600, seed=seed)
        seen = simulate(scenario, arrivals=asked).latencies
        last_s = (seen.ttft_s + seen.itl_s * (TOKENS - 1)).max()
        found.append((count * TOKENS / last_s, 1e3 * np.median(seen.itl_s)))
    speed, between_ms = np.mean(found, 0)
    return speed, between_ms


def large() -> bool:
    def run(times: int, *, fluid: bool) -> tuple[dict[str, float], float]:
        workload = {"rate": 540, "prompt_tokens": 300, "output_tokens": 400, "duration_s": 600, "scale": times}
        given: dict[str, Any] = {"workload": workload, "profile": {"max_sessions": 256}, "fluid": fluid}
        began = time.monotonic()
        figures = simulate(Scenario(verifiers=100 * times, drafts=30 * times, **given)).summary()
        took_s = time.monotonic() - began
        print(f"{100 * times} verifiers, {figures['sessions']:.0f} sessions, {fluid=}: {took_s:.0f} s")
        return figures, took_s

    (exact, took_s), (fluid, _) = run(1, fluid=False), run(1, fluid=True)
    met = [
        within(name, fluid[name], exact[name], FLUID_BAR if name in MEANS else None) for name in (*MEANS, "ttft_p50_ms")
    ]
    run(10, fluid=True)
    print(f"bar: exact within {SECONDS_BAR} s: {took_s:.0f} {'met' if took_s <= SECONDS_BAR else 'MISSED'}", flush=True)
    return all(met) and took_s <= SECONDS_BAR


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--only", choices=("large", *CLUSTERS), help="one part")
    with benchmark_run(options) as arguments:
        parts = [arguments.only] if arguments.only else ["large", *CLUSTERS]
        met = [large() if part == "large" else asyncio.run(near(part)) for part in parts]
    return 0 if all(met) or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
