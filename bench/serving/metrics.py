"""CPU overhead of Prometheus metrics.

Two clusters, one with metrics and one without, take turns on the same prompts, and the CPU time per token of all their
processes is compared. On a shared machine that ratio is too noisy to resolve 1 %. The metrics code of one round is
therefore also timed in isolation, and divided by the cluster's CPU time per token.

Bars: an overhead of at most 1 % by both methods.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import time
from collections.abc import Sequence
from dataclasses import replace

from paceline.router.metrics import RouterMetrics
from paceline.telemetry.registry import MetricRegistry
from paceline.types.facts import RoundFact
from paceline_client import AsyncClient

from bench.lib import stats
from bench.lib.arguments import LONG_DRAFT_DEADLINE, SampleSize, mixed, parser
from bench.lib.checkout import RunningCluster, paceline_up
from bench.lib.machine import ROOT
from bench.lib.progress import track
from bench.lib.report import benchmark_run
from bench.lib.resources import total_cpu_s
from bench.serving.round_loop import RoundLoop

MAX_OVERHEAD = 0.01
NUM_PROMPTS = 4
QUICK_NUM_PROMPTS = 2
OUTPUT_TOKENS = 64
NUM_SESSIONS = 16  # of the isolated measurement
ROUNDS_PER_SESSION = 200


def compare_clusters(options: Sequence[str], prompts: Sequence[str], repeats: int) -> tuple[list[float], list[float]]:
    """Return paired CPU seconds per token, with metrics and without."""
    with_metrics_s = []
    without_metrics_s = []
    with (
        paceline_up(ROOT, [*options, "--set", "router.telemetry.metrics=true"]) as with_metrics,
        paceline_up(ROOT, [*options, "--set", "router.telemetry.metrics=false"]) as without_metrics,
    ):
        for _ in track(range(1 + repeats), "pairs"):
            with_metrics_s.append(asyncio.run(cpu_s_per_token(with_metrics, prompts)))
            without_metrics_s.append(asyncio.run(cpu_s_per_token(without_metrics, prompts)))
    return with_metrics_s[1:], without_metrics_s[1:]  # The first pair warms up.


async def cpu_s_per_token(cluster: RunningCluster, prompts: Sequence[str]) -> float:
    processes = cluster.processes()
    num_tokens = 0
    before_s = total_cpu_s(processes)
    async with AsyncClient(cluster.addresses["grpc"]) as client:
        for prompt in prompts:
            response = await client.generate(prompt, temperature=0.0, max_tokens=OUTPUT_TOKENS, ignore_eos=True)
            num_tokens += len(response.token_ids)
    return (total_cpu_s(processes) - before_s) / num_tokens


def isolated_cpu_s_per_round(repeats: int) -> list[float]:
    """Time building and recording each round's fact, plus one scrape per repeat."""
    facts: list[RoundFact] = []
    RoundLoop(NUM_SESSIONS, observers=(facts.append,)).run(ROUNDS_PER_SESSION)
    metrics = RouterMetrics(MetricRegistry(), "none")
    scrape = metrics.pages()["/metrics"]
    samples_s = []
    for _ in range(repeats):
        started = time.process_time()
        for fact in facts:
            metrics.round_ended(replace(fact))
        scrape()
        samples_s.append((time.process_time() - started) / len(facts))
    return samples_s


def main() -> int:
    options = parser(__doc__)
    options.add_argument(
        "--repeats", type=int, default=SampleSize(9, quick=5), help="measured pairs, at least 5 (default: %(default)s)"
    )
    with benchmark_run(options) as arguments:
        if arguments.repeats < stats.MIN_REPEATS:
            options.error(f"--repeats must be at least {stats.MIN_REPEATS}")
        up_options = ["--model", arguments.model, "--threads", str(arguments.threads), "--set", LONG_DRAFT_DEADLINE]
        prompts = mixed(QUICK_NUM_PROMPTS if arguments.quick else NUM_PROMPTS)
        with_s, without_s = compare_clusters(up_options, prompts, arguments.repeats)
        print(f"cluster CPU time per token: {stats.millis(with_s)} ms with metrics, {stats.millis(without_s)} without")
        met = stats.at_most("with metrics / without", stats.ratio(with_s, without_s), 1 + MAX_OVERHEAD)
        round_s = isolated_cpu_s_per_round(arguments.repeats)
        print(f"metrics of one round: {stats.spread([1e6 * sample for sample in round_s])} µs of router CPU time")
        # A round commits at least one token, so this is an upper bound.
        share = statistics.median(round_s) / statistics.median(without_s)
        met &= stats.at_most("share of a token's CPU time", share, MAX_OVERHEAD)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
