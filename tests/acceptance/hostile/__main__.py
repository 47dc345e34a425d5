"""Does the fleet stand whatever is sent to it, and do others notice?

Generated requests come over HTTP, gRPC and at the workers' own ports: options over the whole range of their types, all
pairs of them; broken JSON and protobuf; odd heads, huge bodies, slow, silent and vanishing clients. Canaries, good
questions whose answers are known, are asked beside them by a process of its own, and beside valid requests that come at
the same rate, in turns. The fleet serves a tiny model made for this, with the real kernels.

The bars: no process dies, nothing is told or logged as a bug, no request outlives its deadline, every canary gets its
answer to the bit, and the 99th percentile of their times is at most twice that beside valid requests.

Each request is a function of the seed and its number; ``--only NUMBER`` sends it again and prints all of it.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path

from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec

from bench.lib.arguments import base_parser
from bench.lib.progress import progress
from bench.lib.report import benchmark_run
from tests.acceptance.hostile import tiny
from tests.acceptance.hostile.canaries import Heard, sing_apart
from tests.acceptance.hostile.fleet import Standing, facts_of, fleet_of, processes_of
from tests.acceptance.hostile.requests import request, valid
from tests.acceptance.hostile.sending import HANG, Came, Fleet, Sender, distinct_faults

PHASE = 2000
"""Hostile requests in a row; half as many valid ones follow."""
RATIO_BAR = 2.0
TOLD = 25
"""Distinct lines of the logs that are printed."""
LEARNING_S = 60.0


@dataclass(slots=True)
class Phases:
    """What was seen while hostile requests came, or valid ones."""

    came: list[Came] = field(default_factory=list)
    spans: list[tuple[float, float]] = field(default_factory=list)
    """From when to when they were being sent."""

    @contextmanager
    def span(self) -> Iterator[None]:
        """They are sent while the block runs."""
        began = time.monotonic()
        yield
        self.spans.append((began, time.monotonic()))

    def during(self, heard: Sequence[Heard]) -> list[float]:
        """Seconds of the canaries that sang then."""
        return [each.seconds for each in heard if any(start <= each.began < end for start, end in self.spans)]


@contextmanager
def singing(fleet: Fleet) -> Iterator[list[Heard]]:
    """Canaries while the block runs; the list holds what was heard once it has ended."""
    out: list[Heard] = []
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    process = context.Process(target=sing_apart, args=(fleet, theirs), daemon=True)
    process.start()
    if not ours.poll(LEARNING_S):
        raise TimeoutError(f"expected the canaries' first answers within {LEARNING_S:g} s")
    ours.recv()
    yield out
    ours.send(None)
    out += ours.recv()
    process.join()


@contextmanager
def stoppable() -> Iterator[Callable[[object], bool]]:
    """Ctrl-C ends the sending, not the bench; a second one ends that too. Yields whether to go on."""
    loop, stopped = asyncio.get_running_loop(), asyncio.Event()

    def stop() -> None:
        stopped.set()
        loop.remove_signal_handler(signal.SIGINT)

    loop.add_signal_handler(signal.SIGINT, stop)
    try:
        yield lambda _: not stopped.is_set()
    finally:
        loop.remove_signal_handler(signal.SIGINT)


async def measure(arguments: argparse.Namespace, cluster: LocalCluster) -> bool:
    """Send everything, and say whether the bars are met. Interrupted, it judges what came until then."""
    fleet = fleet_of(cluster)
    facts = await facts_of(fleet)
    standing = Standing.of(cluster.log_dir, processes_of(cluster))
    hostile, good = Phases(), Phases()
    with singing(fleet) as heard, progress("requests", arguments.requests) as done, stoppable() as going_on:
        async with Sender(fleet) as sender:
            for first in takewhile(going_on, range(0, arguments.requests, PHASE)):
                numbers = range(first, min(first + PHASE, arguments.requests))
                wanted = ((number, request(arguments.seed, number, facts)) for number in takewhile(going_on, numbers))
                with hostile.span():
                    await sender.send_all(wanted, hostile.came, rate=arguments.rate, done=done)
                wanted = ((number, valid(arguments.seed, number)) for number in takewhile(going_on, numbers[::2]))
                with good.span():
                    await sender.send_all(wanted, good.came, rate=arguments.rate)
    print(f"{len(hostile.came)} of {arguments.requests} hostile requests, {len(good.came)} valid ones")
    for told, count in Counter(each.told.partition(" ")[0] for each in hostile.came).most_common():
        print(f"{count:7} {told}")
    for line in distinct_faults(hostile.came, lambda number: request(arguments.seed, number, facts)):
        print(line)
    return judge(hostile, good, heard, standing) and len(hostile.came) == arguments.requests


def judge(hostile: Phases, good: Phases, heard: Sequence[Heard], standing: Standing) -> bool:
    """Print the bars, and say whether all are met."""
    wrong = [each.wrong for each in heard if each.wrong]
    errors, dead = standing.errors(), standing.dead()
    for line in [*wrong[:5], *(f"logged {count} ×: {line}" for line, count in errors.most_common(TOLD))]:
        print(line)
    counts = {
        " ".join(["dead processes", *dead]): len(dead),
        "requests that hung": sum(each.fault == HANG for each in hostile.came),
        "bugs or losses told": sum(each.fault not in ("", HANG) for each in hostile.came),
        "bugs logged": errors.total(),
        f"wrong canaries of {len(heard)}": len(wrong),
        "faults of valid requests": sum(bool(each.fault) for each in good.came),
    }
    for name, count in counts.items():
        print(f"bar: no {name}: {count} {'MISSED' if count else 'met'}")
    return undisturbed(hostile.during(heard), good.during(heard)) and not any(counts.values())


def undisturbed(beside: Sequence[float], usual: Sequence[float]) -> bool:
    """Print how long canaries took beside hostile requests and valid ones, and say whether the bar is met."""
    if min(len(beside), len(usual)) < 2:
        print("bar: canaries' times: too few to compare, MISSED")
        return False
    for name, seconds in (("hostile", beside), ("valid", usual)):
        median, slowest = 1e3 * statistics.median(seconds), 1e3 * p99(seconds)
        print(f"{len(seconds)} canaries beside {name} requests: median {median:.1f} ms, p99 {slowest:.1f} ms")
    ratio = p99(beside) / p99(usual)
    met = ratio <= RATIO_BAR
    print(f"bar: their p99 at most {RATIO_BAR:g} times as long: {ratio:.2f} {'met' if met else 'MISSED'}")
    return met


def p99(values: Sequence[float]) -> float:
    """The 99th percentile."""
    return statistics.quantiles(values, n=100, method="inclusive")[-1]


async def replay(arguments: argparse.Namespace, cluster: LocalCluster) -> bool:
    """Send single requests again, one after the other, and print them and what came."""
    fleet = fleet_of(cluster)
    facts = await facts_of(fleet)
    standing, fine = Standing.of(cluster.log_dir, processes_of(cluster)), True
    for number in arguments.only:
        sent = request(arguments.seed, number, facts)
        async with Sender(fleet) as sender:
            came = await sender.send(number, sent)
        print(f"{sent!r}\n{sent}\n    came {came.told} after {came.seconds:.3f} s {came.fault}", flush=True)
        fine &= not came.fault
    for line, count in standing.errors().items():
        print(f"logged {count} ×: {line}")
    return fine and not standing.dead()


async def run(arguments: argparse.Namespace) -> bool:
    with tempfile.TemporaryDirectory() as folder:
        model, drafter = tiny.make(Path(folder))
        spec = ClusterSpec(
            verifiers=2, model=str(model), draft_model=str(model), drafter_checkpoint=drafter, threads=1,
            settings=(f"router.max_tokens_limit={MAX_TOKENS}",),
        )  # fmt: skip
        async with LocalCluster(spec) as cluster:
            return await (replay if arguments.only else measure)(arguments, cluster)


MAX_TOKENS = 512
"""Of an answer: where a hostile request lost its own limit, this ends it."""


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--requests", type=int, default=100_000, help="hostile requests (default: %(default)s)")
    options.add_argument(
        "--rate", type=float, default=100, help="requests a second, of either sort (default: %(default)s)"
    )
    options.add_argument("--seed", type=int, default=0, help="which requests there are (default: %(default)s)")
    options.add_argument("--only", type=int, nargs="+", metavar="NUMBER", help="send these again and nothing else")
    with benchmark_run(options) as arguments:
        met = asyncio.run(run(arguments))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
