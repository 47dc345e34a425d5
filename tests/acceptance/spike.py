"""Sends a shortened threefold spike to real processes and to the simulator, and compares the shares served in time.

The cluster is that of `paceline serve --autoscale`. Its engines are fakes that sleep, and its verifiers start slowly.
The simulator gets the same requests, goals and step times, and the measured start-up time.
The client streams over HTTP and does not retry, so a refused request counts as late. --quick halves the duration.

The bars:
- the share in time is within 5 points of the simulator's;
- no response is lost: each is complete, or refused with the status 429 and `Retry-After`.
"""

import asyncio
import json
import sys
import time
from collections import Counter
from http import HTTPStatus

import aiohttp
import numpy as np
from paceline.autoscaler.capacity_simulator.scenario import Scenario
from paceline.autoscaler.capacity_simulator.simulation import simulate
from paceline.autoscaler.capacity_simulator.workload import Arrivals, Workload, build_arrivals
from paceline.autoscaler.planning.start_time import StartTime
from paceline.common.types.workers import Side
from paceline.local.autoscaling.cluster import AutoscaledCluster
from paceline.local.spec import ClusterSpec

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run

MAX_DIFFERENCE_POINTS = 5
DURATION_S = 150
START_DELAY_S = 30
TTFT_S = 2.0
ITL_S = 0.2
QUEUE_TIMEOUT_S = 15
SLOW_VERIFIER = (
    f"import runpy, time; time.sleep({START_DELAY_S}); runpy.run_module('paceline.verifier', run_name='__main__')"
)
SPEC = ClusterSpec(
    model="fake:step_ms=60,row_ms=0.4,eos=0",
    verifiers=2,
    drafts=0,
    threads=1,
    commands={**ClusterSpec().commands, "verifier": ("-c", SLOW_VERIFIER)},
    settings=(
        f"router.queue_timeout_s={QUEUE_TIMEOUT_S}",
        f"autoscaler.goals.ttft_ms={1e3 * TTFT_S}",
        f"autoscaler.goals.itl_ms={1e3 * ITL_S}",
        "autoscaler.goals.verifiers.max=6",
        "autoscaler.goals.scale_down_window_s=20",
        "autoscaler.goals.burst_quantile=0",  # so that verifiers are also removed under load
    ),
)


def spike(duration_s: float) -> Arrivals:
    shape = ((0.25 * duration_s, 1 / 3), (0.26 * duration_s, 1), (0.6 * duration_s, 1), (0.61 * duration_s, 1 / 3))
    workload = Workload(rate=13, prompt_tokens=300, output_tokens=40, duration_s=duration_s, shape=shape)
    rng = np.random.default_rng(1)
    return build_arrivals(workload, rng).unweighted(rng)


async def send(http: aiohttp.ClientSession, arrivals: Arrivals, index: int) -> str:
    await asyncio.sleep(arrivals.times[index])
    num_tokens = int(arrivals.output_tokens[index])
    prompt = np.random.default_rng(index).integers(32, 127, arrivals.prompt_tokens[index]).tolist()
    body = {"prompt": prompt, "max_tokens": num_tokens, "stream": True, "stream_options": {"include_usage": True}}
    sent_at = time.monotonic()
    async with http.post("/v1/completions", json={"model": SPEC.model, **body}) as response:
        if response.status == HTTPStatus.TOO_MANY_REQUESTS and "Retry-After" in response.headers:
            return "refused"
        events = [(time.monotonic(), json.loads(line[6:])) async for line in response.content if line[:7] == b"data: {"]
    if not events or (events[-1][1].get("usage") or {}).get("completion_tokens") != num_tokens:
        return "lost"
    times = [at for at, event in events for choice in event["choices"] if choice["text"] or choice["finish_reason"]]
    if times[0] - sent_at > TTFT_S:
        return "late first token"
    return "in time" if (times[-1] - times[0]) / max(1, num_tokens - 1) <= ITL_S else "slow tokens"


async def time_starts(cluster: AutoscaledCluster, start_time: StartTime) -> None:
    before = (await cluster.pool_sizes())[Side.VERIFIER]
    while True:
        previous_time = time.monotonic()
        await asyncio.sleep(0.2)
        after = (await cluster.pool_sizes())[Side.VERIFIER]
        start_time.update(before, after, previous_time, time.monotonic())
        if after != before:
            print(f"verifiers: {after.ready} of {after.desired} ready", flush=True)
        before = after


def simulated_share(cluster: AutoscaledCluster, arrivals: Arrivals, start_s: float, *, latency_targets: bool) -> float:
    goals = cluster.config.goals
    scenario = Scenario(
        profile=cluster.profile,
        goals=goals.model_copy(update={"verifiers": goals.verifiers.model_copy(update={"start_s": start_s})}),
        verifiers=SPEC.verifiers,
        drafts=0,
        autoscale=True,
        latency_targets=latency_targets,
        queue_timeout_s=QUEUE_TIMEOUT_S,
    )
    return simulate(scenario, arrivals=arrivals).summary()["attainment_%"]


async def measure(duration_s: float) -> bool:
    arrivals = spike(duration_s)
    start_time = StartTime(START_DELAY_S)
    print("starting the cluster", file=sys.stderr)
    async with (
        AutoscaledCluster(SPEC, on_decision=lambda decision: print(decision, file=sys.stderr)) as cluster,
        aiohttp.ClientSession(cluster.http_url, connector=aiohttp.TCPConnector(limit=0)) as http,
    ):
        timing = asyncio.create_task(time_starts(cluster, start_time))
        outcomes = Counter(await asyncio.gather(*(send(http, arrivals, index) for index in range(len(arrivals.times)))))
        timing.cancel()
    real = 100 * outcomes["in time"] / outcomes.total()
    simulated = simulated_share(cluster, arrivals, start_time.typical_s, latency_targets=True)
    without_targets = simulated_share(cluster, arrivals, start_time.typical_s, latency_targets=False)
    print(f"verifiers start in {start_time.typical_s:.0f} s")
    print(f"{outcomes.total()} requests:", ", ".join(f"{name} {count}" for name, count in outcomes.most_common()))
    print(
        f"percent in time: real {real:.1f}, simulated {simulated:.1f}, simulated without targets {without_targets:.1f}"
    )
    is_close = stats.at_most("points between real and simulated", abs(real - simulated), MAX_DIFFERENCE_POINTS)
    return stats.bars({"no response is lost:": not outcomes["lost"]}) and is_close


def main() -> int:
    with benchmark_run(base_parser(__doc__)) as arguments:
        met = asyncio.run(measure(DURATION_S / 2 if arguments.quick else DURATION_S))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
