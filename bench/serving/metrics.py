"""What counting for Prometheus costs: CPU time per token, with metrics and without.

Two clusters, one of which counts, answer the same prompts in turn; all their processes are looked at. That says it is
little, and no more, on a machine that others use. So what is done for a round is measured by itself, too: over what a
token costs the cluster, it is the share.

The bar: 1 %, of both.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import time
from contextlib import ExitStack
from dataclasses import replace

import psutil
from paceline.router.metrics import RouterMetrics
from paceline.telemetry.registry import MetricRegistry
from paceline.types.facts import RoundFact
from paceline_client import AsyncClient

from bench.lib import stats
from bench.lib.arguments import LONG_DRAFT_DEADLINE, mixed, parser
from bench.lib.report import benchmark_run
from bench.serving.rounds import Loop
from bench.serving.start import HERE, cpu, running

BAR = 0.01
SESSIONS, CYCLES = 16, 200  # whose rounds are counted
PROMPTS, TOKENS = 4, 64
COUNTS = "router.telemetry.metrics={}"


def main() -> int:
    options = parser(__doc__)
    options.add_argument("--repeats", type=int, default=9, help="pairs of each, 5 or more (default: %(default)s)")
    with benchmark_run(options) as arguments:
        asked = ["--model", arguments.model, "--threads", str(arguments.threads), "--set", LONG_DRAFT_DEADLINE]
        counting, plain = clusters(asked, arguments.repeats)
        per_token = statistics.median(plain)
        print(
            f"the cluster's CPU time per token: {stats.millis(counting)} ms with metrics, {stats.millis(plain)} without"
        )
        met = stats.at_most("with metrics / without", stats.ratio(counting, plain), 1 + BAR)
        rounds = core(arguments.repeats)
        share = statistics.median(rounds) / per_token  # a round commits one token or more
        print(f"counting a round: {stats.spread([1e6 * each for each in rounds])} µs of the router's CPU")
        print(f"bar: share of a token's CPU time at most {BAR}: {share:.2g} {'met' if share <= BAR else 'MISSED'}")
    return 0 if (met and share <= BAR) or not arguments.check else 1


def clusters(asked: list[str], repeats: int) -> tuple[list[float], list[float]]:
    """CPU seconds per token of a cluster that counts, and of one that doesn't."""
    spent: dict[str, list[float]] = {"true": [], "false": []}
    with ExitStack() as stack:
        found = {
            counts: stack.enter_context(running(HERE, [*asked, "--set", COUNTS.format(counts)])) for counts in spent
        }
        for number in range(repeats + 1):
            for counts, (process, addresses) in found.items():
                cost = asyncio.run(answered(process, addresses["grpc"]))
                if number:  # the first warms up
                    spent[counts].append(cost)
    return spent["true"], spent["false"]


async def answered(process: psutil.Process, address: str) -> float:
    """CPU seconds per token, while prompts are answered one after the other."""
    tree, tokens = [process, *process.children(recursive=True)], 0
    before = sum(map(cpu, tree))
    async with AsyncClient(address) as client:
        for prompt in mixed(PROMPTS):
            answer = await client.generate(prompt, temperature=0.0, max_tokens=TOKENS, ignore_eos=True)
            tokens += len(answer.token_ids)
    return (sum(map(cpu, tree)) - before) / tokens


def core(repeats: int) -> list[float]:
    """CPU seconds of a round for making what is told of it, hearing it, and telling all that was heard once."""
    facts: list[RoundFact] = []
    Loop(SESSIONS, observers=(facts.append,)).run(CYCLES)
    metrics = RouterMetrics(MetricRegistry(), "none")
    tell = metrics.pages()["/metrics"]
    spent = []
    for _ in range(repeats):
        started = time.process_time()
        for fact in facts:
            metrics.round_ended(replace(fact))
        tell()
        spent.append((time.process_time() - started) / len(facts))
    return spent


if __name__ == "__main__":
    sys.exit(main())
