"""Does a broken cache ever cost more than time?

16 clients ask two verifiers, which keep little themselves and the rest in Redis, while that is killed, paused, flushed,
filled, and has its values truncated, flipped and mixed up. Every answer is compared with what a cluster without any
cache said.

The bars: no answer is lost, none differs in any token; first tokens come no later than they are computed without a
cache, and Redis's budget; an answer under way never waits for longer than there, and that budget; and the verifiers'
own counters tell what happened.
"""

from __future__ import annotations

import asyncio
import sys
from argparse import Namespace
from collections.abc import Sequence

from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec
from paceline_client import AsyncClient

from bench.lib.arguments import parser
from bench.lib.report import benchmark_run
from tests.acceptance.cache_faults.faults import FAULTS, Victim
from tests.acceptance.cache_faults.ordeal import Phase, Stream, ordeal, questions, streams_of
from tests.acceptance.chaos.riders import End

STREAMS = 16
PROMPT_CHARS = 600
"""Three blocks, with the demo model."""
BUDGET_S = 0.2
NOISE = 2.0
"""How many times as long things may take for other reasons: a machine that others use, prompts that meet."""
REDIS_BYTES = 256 << 20
SMALL = ("verifier.engine.kv_tokens=2048", "verifier.cache.write=through")
"""So few tokens that a verifier has forgotten a prompt when it comes again."""
OFF = ("verifier.cache.memory_bytes=0", "verifier.share_prefixes=false")
TOLD = 5
"""Answers that went wrong of which is told how."""


def fleet(arguments: Namespace, *settings: str) -> LocalCluster:
    """Two verifiers, and a draft worker without a model."""
    spec = ClusterSpec(
        model=arguments.model, verifiers=2, threads=arguments.threads, drafter_checkpoint="none",
        settings=(*SMALL, *settings),
    )  # fmt: skip
    return LocalCluster(spec)


async def measure(arguments: Namespace) -> bool:
    asked = questions(arguments.streams, arguments.characters)
    async with fleet(arguments, *OFF) as cluster, AsyncClient(cluster.grpc_address) as client:
        computed = streams_of(client, asked)
        learnt = await asyncio.gather(*(stream.learn() for stream in computed))
    plain = Phase("no cache", [answer for each in learnt for answer in each])
    async with Victim(REDIS_BYTES) as victim:
        kept = {"memory_bytes": arguments.memory, "redis": victim.url, "redis_budget_ms": 1e3 * BUDGET_S}
        settings = [f"verifier.cache.{name}={value}" for name, value in kept.items()]
        async with fleet(arguments, *settings) as cluster, AsyncClient(cluster.grpc_address) as client:
            streams = streams_of(client, asked, computed)
            phases = await ordeal(cluster, streams, victim, FAULTS, 2.0 if arguments.short else 10.0)
    return judge(streams, plain, phases)


def judge(streams: Sequence[Stream], plain: Phase, phases: Sequence[Phase]) -> bool:
    """Print the table and the bars, and say whether all are met."""
    print(f"{'Redis is':18} answers  lost  different  first token, ms  longest gap, ms   verifiers counted")
    for phase in (plain, *phases):
        print(phase)
    answers = [(rider, answer) for stream in streams for rider in stream.riders for answer in rider.answers]
    wrong = [(rider, answer) for rider, answer in answers if answer.end is not End.SAME]
    for rider, answer in wrong[:TOLD]:
        print(f"{rider.name}: {answer.end.value}: {answer.words}")
    first_s, gap_s = max(phase.first_s for phase in phases), max(phase.gap_s for phase in phases)
    first_bar, gap_bar = NOISE * plain.first_s + BUDGET_S, NOISE * plain.gap_s + BUDGET_S
    counts = {phase.name: phase.counts for phase in phases}
    unnoticed = [fault.name for fault in FAULTS if not fault.shows_in(counts[fault.name])]
    bars = {
        f"answers lost or different: {len(wrong)} of {len(answers)}": bool(answers) and not wrong,
        f"first tokens after {first_s:.2f} s, at most {first_bar:.2f}": first_s <= first_bar,
        f"no token more than {gap_s:.2f} s after the one before, at most {gap_bar:.2f}": gap_s <= gap_bar,
        f"faults that no counter tells: {', '.join(unnoticed) or 'none'}": not unnoticed,
    }
    for name, met in bars.items():
        print(f"bar: {name} {'met' if met else 'MISSED'}")
    return all(bars.values())


def main() -> int:
    options = parser(__doc__)
    options.set_defaults(threads=1)
    options.add_argument("--short", action="store_true", help="faults last 2 s instead of 10")
    options.add_argument("--streams", type=int, default=STREAMS, help="clients (default: %(default)s)")
    options.add_argument("--characters", type=int, default=PROMPT_CHARS, help="of a prompt (default: %(default)s)")
    options.add_argument(
        "--memory", type=int, default=4 << 20, metavar="BYTES", help="a verifier's own (default: %(default)s)"
    )
    with benchmark_run(options) as arguments:
        met = asyncio.run(measure(arguments))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
