"""Router CPU time per round, with a breakdown and an optional comparison with another commit.

The cluster runs fake engines, whose steps cost almost nothing, with 64 and 256 concurrent sessions, 4 draft tokens per
round and telemetry off. The figure is the CPU time of the router replica per round of one session, including the
client's stream; its inverse is the rounds per second that one core sustains. Responses are measured both unstreamed
and streamed, which costs a message per round.

Three parts are also timed in isolation: the sans-I/O core, protobuf conversion with serialisation, and a bare gRPC
server that streams messages of the same size. The remainder is asyncio, gRPC to the workers, and the rest of the
router.

With --against, two checkouts take turns. The bars allow a regression of 5 % in rounds per core for unstreamed
responses, in the CPU time of the speculation controller, and in throughput with a real model for 1 and 16 sessions.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from argparse import Namespace
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

import httpx
from paceline.engine.loader import resolver
from paceline.types.workers import Side
from paceline_client import AsyncClient, Generation, Speculation

from bench.lib import stats
from bench.lib.arguments import LONG_DRAFT_DEADLINE, parser
from bench.lib.checkout import (
    BASELINE,
    THIS,
    RunningCluster,
    add_against_option,
    checkout_environment,
    checkouts_to_compare,
    paceline_up,
)
from bench.lib.progress import track
from bench.lib.report import benchmark_run
from bench.serving import bare_grpc
from bench.serving.peers import paceline_tokens_per_s
from bench.serving.round_loop import DRAFT_TOKENS, RoundLoop

UP_OPTIONS = (
    "--model=fake:step_ms=1,eos=0",
    "--draft-model=fake:quality=0.8,eos=0",
    f"--set={LONG_DRAFT_DEADLINE}",
    "--set=router.telemetry.metrics=false",
)
TOKENS_PER_ROUND = 1.2  # with these engines
SESSION_COUNTS = (64, 256)
NUM_ROUNDS = 10_000  # per sample, approximately, summed over sessions
QUICK_NUM_ROUNDS = 2_000
OUTPUT_TOKENS = 48  # with the real model
QUICK_OUTPUT_TOKENS = 16
MIN_SPEEDUP = 0.95
MAX_CONTROLLER_RATIO = 1.05
STREAMED = "this, streamed"


def microseconds(samples_s: Sequence[float]) -> str:
    return f"{stats.spread([1e6 * sample for sample in samples_s])} µs"


def compare_rounds(checkouts: Mapping[str, Path], num_sessions: int, num_rounds: int, repeats: int) -> bool:
    label = f"{num_sessions} sessions"
    round_s: dict[str, list[float]] = {name: [] for name in (*checkouts, STREAMED)}
    part_s: dict[str, list[float]] = defaultdict(list)
    with ExitStack() as stack:
        clusters = {name: stack.enter_context(paceline_up(folder, UP_OPTIONS)) for name, folder in checkouts.items()}
        for cluster in clusters.values():  # warm-up
            asyncio.run(router_cpu_s_per_round(cluster, num_sessions, num_rounds))
        for _ in track(range(repeats), label):
            for name, cluster in clusters.items():
                round_s[name].append(asyncio.run(router_cpu_s_per_round(cluster, num_sessions, num_rounds)))
            streamed = router_cpu_s_per_round(clusters[THIS], num_sessions, num_rounds, streamed=True)
            round_s[STREAMED].append(asyncio.run(streamed))
            for part, sample_s in isolated_parts_s(num_sessions, num_rounds).items():
                part_s[part].append(sample_s)
        print(f"{label}: {messages_per_step(clusters[THIS]):.2f} worker messages per step")
    for name, samples_s in round_s.items():
        rates = stats.spread([1 / sample for sample in samples_s])
        print(f"{label}, {name}: {microseconds(samples_s)} of router CPU time per round, {rates} rounds/s per core")
    parts = ", ".join(f"{part} {microseconds(samples_s)}" for part, samples_s in part_s.items())
    print(f"{label}, in isolation: {parts}", flush=True)
    if BASELINE not in checkouts:
        return True
    streamed_speedup = stats.ratio(round_s[BASELINE], round_s[STREAMED])
    print(f"{label}, rounds per core, this streamed / baseline unstreamed: {streamed_speedup}")
    speedup = stats.ratio(round_s[BASELINE], round_s[THIS])
    return stats.at_least(f"{label}, rounds per core, this / baseline", speedup, MIN_SPEEDUP)


async def router_cpu_s_per_round(
    cluster: RunningCluster, num_sessions: int, num_rounds: int, *, streamed: bool = False
) -> float:
    router = cluster.router_replica()
    max_tokens = int(TOKENS_PER_ROUND * num_rounds / num_sessions)
    speculation = Speculation(mode="fixed", max_draft_tokens=DRAFT_TOKENS)
    async with AsyncClient(cluster.addresses["grpc"]) as client:

        async def generate(prompt: str) -> Generation:
            if not streamed:
                return await client.generate(prompt, max_tokens=max_tokens, speculation=speculation)
            async with client.stream(prompt, max_tokens=max_tokens, speculation=speculation) as stream:
                return await stream.result()

        before_s = sum(router.cpu_times()[:2])
        responses = await asyncio.gather(*(generate(f"{index} ") for index in range(num_sessions)))
        cpu_s = sum(router.cpu_times()[:2]) - before_s
    return float(cpu_s) / sum(response.speculation.rounds for response in responses)


def isolated_parts_s(num_sessions: int, num_rounds: int) -> dict[str, float]:
    rounds_per_session = num_rounds // num_sessions
    loop = RoundLoop(num_sessions)
    loop.run(rounds_per_session)
    return {
        "core": loop.core_s / loop.num_rounds,
        "protobuf": loop.protobuf_s_per_round(repeats=max(1, rounds_per_session // 4)),
        "one bare gRPC message": asyncio.run(
            bare_grpc.cpu_s_per_message(loop.client_message(), num_sessions, max(2, rounds_per_session))
        ),
    }


def messages_per_step(cluster: RunningCluster) -> float:
    """Return the messages between the router and all workers, divided by the verifier steps that were reported."""
    workers = httpx.get(f"{cluster.addresses['http']}/internal/status").json()["stats"]["workers"]
    links = {worker["side"]: worker["link"] for worker in workers}
    num_messages = sum(link["messages_sent"] + link["messages_received"] for link in links.values())
    return float(num_messages / links[Side.VERIFIER.value]["messages_received"])


def compare_parts(checkouts: Mapping[str, Path], repeats: int) -> bool:
    """Run ``rounds_parts.py`` against both checkouts in turn."""
    command = [sys.executable, "-P", str(Path(__file__).with_name("rounds_parts.py"))]
    part_s: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for _ in track(range(repeats), "controller and protobuf"):
        for name, folder in checkouts.items():
            output = subprocess.check_output(command, env=checkout_environment(folder))
            for part, sample_s in json.loads(output).items():
                part_s[part][name].append(sample_s)
    ratios = {part: stats.ratio(samples_s[THIS], samples_s[BASELINE]) for part, samples_s in part_s.items()}
    for part, samples_s in part_s.items():
        times = ", ".join(f"{name} {microseconds(samples_s[name])}" for name in checkouts)
        print(f"{part} per round, in all services: {times}, ratio {ratios[part]}")
    return stats.at_most("controller CPU time, this / baseline", ratios["controller"], MAX_CONTROLLER_RATIO)


def compare_throughput(checkouts: Mapping[str, Path], arguments: Namespace) -> bool:
    # Naming the folder gives both checkouts the same weights.
    options = ["--model", str(resolver.fetch(arguments.model)), "--threads", str(arguments.threads)]
    options += ["--draft-model", "none"]  # the checkouts' defaults may differ
    num_tokens = QUICK_OUTPUT_TOKENS if arguments.quick else OUTPUT_TOKENS
    met = True
    with ExitStack() as stack:
        clusters = {name: stack.enter_context(paceline_up(folder, options)) for name, folder in checkouts.items()}
        for num_sessions in (1, 16):
            label = f"{arguments.model}, concurrency {num_sessions}"
            rates: dict[str, list[float]] = {name: [] for name in clusters}
            for _ in track(range(1 + arguments.repeats), label):
                for name, cluster in clusters.items():
                    rates[name].append(asyncio.run(plain_tokens_per_s(cluster, num_sessions, num_tokens)))
            ratio = stats.ratio(rates[THIS][1:], rates[BASELINE][1:])  # The first pair warms up.
            met &= stats.at_least(f"{label}, tokens/s, this / baseline", ratio, MIN_SPEEDUP)
    return met


async def plain_tokens_per_s(cluster: RunningCluster, num_sessions: int, num_tokens: int) -> float:
    prompts = [[1000 + index] for index in range(num_sessions)]  # too short for the prefix cache
    async with AsyncClient(cluster.addresses["grpc"]) as client:
        return await paceline_tokens_per_s(client, prompts, num_tokens)


def main() -> int:
    options = parser(__doc__)
    add_against_option(options)
    options.add_argument(
        "--repeats", type=int, default=stats.MIN_REPEATS, help="samples of each measurement (default: %(default)s)"
    )
    options.add_argument(
        "--sessions", type=int, action="append", help="concurrent sessions; may be repeated (default: 64 and 256)"
    )
    with benchmark_run(options) as arguments:
        checkouts = checkouts_to_compare(arguments.against)
        num_rounds = QUICK_NUM_ROUNDS if arguments.quick else NUM_ROUNDS
        met = True
        for num_sessions in arguments.sessions or SESSION_COUNTS:
            met &= compare_rounds(checkouts, num_sessions, num_rounds, arguments.repeats)
        if arguments.against:
            met &= compare_parts(checkouts, arguments.repeats)
            met &= compare_throughput(checkouts, arguments)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
