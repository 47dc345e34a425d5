"""Does anybody lose an answer, whatever happens to a cluster?

32 clients ask again and again, three of four over the SDK and one over plain HTTP, while processes of every kind are
killed, stopped for 10 s and told to leave: alone, together and in turn. The cluster has two of everything. Its models
are tables, at a realistic pace. Every answer is compared with what the same client got while nothing happened.

The bars: over the SDK no answer is lost, none differs in any token, and over HTTP none ends early without saying so.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import signal
import statistics
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from paceline.local.spec import ClusterSpec
from paceline_client import GenerateOptions, Speculation

from bench.lib import stats
from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from tests.acceptance.chaos.faults import FAULTS, Fault
from tests.acceptance.chaos.riders import Answer, End, Rider, riders
from tests.e2e.answers import drafted_by, options_of
from tests.e2e.hosting import KILLABLE, Hosted, hosting

STREAMS = 32
HTTP_EVERY = 4
LENGTHS = (32, 64, 96, 256)
"""Of answers, in tokens."""
KINDS = (Speculation(), drafted_by("ngram"), drafted_by("model"), Speculation("off"))
CALM_S = 5.0
"""Between one fault and the next."""
CLUSTER = ClusterSpec(
    drafts=2, verifiers=2, routers=2, threads=1, restart=KILLABLE, settings=("router.drain_timeout_s=5",),
    model="fake:step_ms=20,eos=0", draft_model="fake:quality=0.8,step_ms=2,eos=0",
)  # fmt: skip
TOLD = 10
"""Answers that went wrong of which is told how."""


@dataclass(frozen=True, slots=True)
class Span:
    """A fault, from when it struck until the cluster was whole again."""

    name: str
    began: float
    ended: float


def questions() -> list[tuple[str, GenerateOptions]]:
    """One for each stream: all kinds of speculation and lengths, greedy and sampled."""
    samplings = ("greedy", "sampled")
    options = [options_of(samplings[n // 16], KINDS[(n + n // 4) % 4], LENGTHS[n // 4 % 4]) for n in range(STREAMS)]
    return [(f"Number {n}", each) for n, each in enumerate(options)]


async def strike(hosted: Hosted, faults: Sequence[Fault], spans: list[Span]) -> None:
    """One fault after the other."""
    with lasting("none", spans):
        await asyncio.sleep(2 * CALM_S)
    for fault in faults:
        with lasting(fault.name, spans):
            await fault.strike(hosted)
        await asyncio.sleep(CALM_S)


@contextmanager
def lasting(name: str, spans: list[Span]) -> Iterator[None]:
    """A fault lasts as long as the block runs."""
    began = time.monotonic()
    try:
        yield
    finally:
        spans.append(Span(name, began, time.monotonic()))


async def measure(arguments: argparse.Namespace, hosted: Hosted) -> bool:
    """Say whether the bars are met. Interrupted, or out of time, it judges what there is."""
    faults = random.Random(arguments.seed).sample(FAULTS, arguments.faults)  # which, in what order
    spans: list[Span] = []
    async with riders(hosted.address, hosted.http, questions(), over_http_every=HTTP_EVERY) as crowd:
        await asyncio.gather(*(rider.learn() for rider in crowd))
        striking = asyncio.ensure_future(strike(hosted, faults, spans))
        enough = lambda: striking.done() and came(crowd) >= arguments.requests  # noqa: E731
        work = asyncio.gather(striking, *(rider.ride(enough) for rider in crowd))
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGINT, work.cancel)
        try:
            async with asyncio.timeout(60 * arguments.minutes):
                await work
        except (TimeoutError, asyncio.CancelledError):
            print("interrupted, or out of time")
        finally:
            loop.remove_signal_handler(signal.SIGINT)
            tell(crowd, spans)
    return judge(crowd, arguments.requests, len(faults), all_struck=not striking.cancelled())


def came(crowd: Sequence[Rider]) -> int:
    """Answers there are. Errors over plain HTTP are none: it asks again all the time."""
    return sum(answer.end is not End.TOLD for rider in crowd for answer in rider.answers)


def tell(crowd: Sequence[Rider], spans: Sequence[Span]) -> None:
    """Print the table: a fault has all that happened until the next one."""
    answers = [answer for rider in crowd for answer in rider.answers]
    print(f"{'':44}whole again   answers       stall, s        over the SDK and HTTP       over HTTP")
    print(f"{'fault':44}   after, s  under way  median  longest  lost  different  ended by an error  truncated")
    for span, later in zip(spans, [*(span.began for span in spans[1:]), time.monotonic()], strict=True):
        print(row(span, answers, later))


def row(span: Span, answers: Sequence[Answer], later: float) -> str:
    """A line of the table."""
    hit = [answer for answer in answers if answer.end is not End.TOLD and answer.under_way(span.began, span.ended)]
    stalls = [answer.stall_s(span.began, later) for answer in hit if answer.streamed] or [0.0]
    ends = Counter(answer.end for answer in answers if span.began <= answer.moments[-1] < later)
    return (
        f"{span.name:44}{span.ended - span.began:11.1f}{len(hit):11}{statistics.median(stalls):8.2f}{max(stalls):9.2f}"
        f"{ends[End.LOST]:6}{ends[End.DIFFERENT]:11}{ends[End.TOLD]:19}{ends[End.TRUNCATED]:11}"
    )


def judge(crowd: Sequence[Rider], wanted: int, faults: int, *, all_struck: bool) -> bool:
    """Print what went wrong and the bars, and say whether all are met."""
    wrong = [(rider, answer) for rider in crowd for answer in rider.answers if answer.end not in (End.SAME, End.TOLD)]
    for rider, answer in wrong[:TOLD]:
        print(f"{rider.name}: {answer.end.value}: {answer.words}")
    ends = Counter(answer.end for _, answer in wrong)
    resumes = sum(answer.resumes for rider in crowd for answer in rider.answers)
    print(f"{came(crowd)} answers, resumed {resumes} times")
    bars = {
        f"no answer {end.value}: {ends[end]}": not ends[end] for end in (End.LOST, End.DIFFERENT, End.TRUNCATED)
    } | {
        f"at least {wanted} answers: {came(crowd)}": came(crowd) >= wanted,
        f"all {faults} faults struck:": all_struck,
    }
    return stats.bars(bars)


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--requests", type=int, default=2000, help="answers, at least (default: %(default)s)")
    options.add_argument("--minutes", type=float, default=14, help="at most (default: %(default)s)")
    options.add_argument(
        "--faults", type=int, choices=range(1, len(FAULTS) + 1), default=len(FAULTS), metavar="N",
        help="how many of them strike (default: all %(default)s)",
    )  # fmt: skip
    options.add_argument("--seed", type=int, default=0, help="which, and in what order (default: %(default)s)")
    with benchmark_run(options) as arguments, hosting(CLUSTER) as hosted:
        met = asyncio.run(measure(arguments, hosted))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
