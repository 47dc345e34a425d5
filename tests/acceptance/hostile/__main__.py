"""Checks that malformed and abusive requests neither break a cluster nor affect its other clients.

The run starts a local cluster with a tiny random model on the real kernels. It sends generated requests to the HTTP and
gRPC frontends and to the workers' ports: options over the whole range of their types and in all pairs, malformed JSON
and protobuf, unusual headers, huge bodies, and clients that are slow, silent or disconnect. Batches of these alternate
with batches of valid requests at the same rate. Throughout, a separate process sends canaries: valid requests with
known responses.

Bars: no process dies, no internal error is returned or logged, no request outlives its deadline, every canary response
is bitwise as expected, and the canaries' p99 latency during hostile batches is at most twice that during valid ones.

Each request is a function of the seed and its index. --only INDEX sends it again and prints it in full.
"""

import argparse
import asyncio
import signal
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile
from pathlib import Path

from paceline.local.cluster import LocalCluster
from paceline.local.spec import ClusterSpec

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.progress import progress
from bench.lib.report import benchmark_run
from tests.acceptance.hostile import tiny_model
from tests.acceptance.hostile.canaries import CanaryResult, canary_process
from tests.acceptance.hostile.cluster import HealthMonitor, describe_workers, endpoints_of, pids_by_name
from tests.acceptance.hostile.mix import hostile_request, valid_request
from tests.acceptance.hostile.sender import HANG, RequestResult, Sender, describe_failures

BATCH_SIZE = 2000
"""Hostile requests per batch. Half as many valid requests follow each batch."""
QUICK_REQUESTS = BATCH_SIZE
MAX_TOKENS_LIMIT = 512
"""The router's limit, which ends a request whose own ``max_tokens`` was removed by a mutation."""
P99_RATIO_BAR = 2.0
MAX_MISMATCHES_PRINTED = 5
MAX_LOG_LINES_PRINTED = 25


@dataclass(slots=True)
class Traffic:
    """The results of either the hostile or the valid requests, and the intervals in which they were sent."""

    results: list[RequestResult] = field(default_factory=list)
    intervals: list[tuple[float, float]] = field(default_factory=list)

    @contextmanager
    def record_interval(self) -> Iterator[None]:
        started_at = time.monotonic()
        yield
        self.intervals.append((started_at, time.monotonic()))

    def canary_latencies_s(self, canaries: Sequence[CanaryResult]) -> list[float]:
        """Return the latencies of the canaries that started during this traffic."""
        return [
            canary.latency_s
            for canary in canaries
            if any(start <= canary.started_at < end for start, end in self.intervals)
        ]


@contextmanager
def until_interrupted() -> Iterator[Callable[[object], bool]]:
    """Yield a predicate for ``takewhile`` that turns false at the first Ctrl-C. A second Ctrl-C ends the run."""
    loop = asyncio.get_running_loop()
    interrupted = asyncio.Event()

    def interrupt() -> None:
        interrupted.set()
        loop.remove_signal_handler(signal.SIGINT)

    loop.add_signal_handler(signal.SIGINT, interrupt)
    try:
        yield lambda _: not interrupted.is_set()
    finally:
        loop.remove_signal_handler(signal.SIGINT)


async def measure(arguments: argparse.Namespace, cluster: LocalCluster) -> bool:
    """Return whether the bars are met. After Ctrl-C, the results so far are printed and the run fails."""
    endpoints = endpoints_of(cluster)
    request_at = partial(hostile_request, arguments.seed, workers=await describe_workers(endpoints))
    monitor = HealthMonitor(cluster.log_dir, pids_by_name(cluster))
    hostile = Traffic()
    valid = Traffic()
    num_valid = (arguments.requests + 1) // 2
    with (
        canary_process(endpoints) as canaries,
        progress("hostile and valid requests", arguments.requests + num_valid) as step,
        until_interrupted() as keep_going,
    ):
        async with Sender(endpoints) as sender:
            for first in takewhile(keep_going, range(0, arguments.requests, BATCH_SIZE)):
                indices = range(first, min(first + BATCH_SIZE, arguments.requests))
                batch = ((index, request_at(index)) for index in takewhile(keep_going, indices))
                with hostile.record_interval():
                    await sender.send_all(batch, hostile.results, rate=arguments.rate, on_done=step)
                batch = ((index, valid_request(arguments.seed, index)) for index in takewhile(keep_going, indices[::2]))
                with valid.record_interval():
                    await sender.send_all(batch, valid.results, rate=arguments.rate, on_done=step)
    print(f"{len(hostile.results)} of {arguments.requests} hostile requests, {len(valid.results)} valid ones")
    for status, count in Counter(result.status.partition(" ")[0] for result in hostile.results).most_common():
        print(f"{count:7} {status}")
    for line in describe_failures(hostile.results, request_at):
        print(line)
    return check_bars(hostile, valid, canaries, monitor) and len(hostile.results) == arguments.requests


def check_bars(hostile: Traffic, valid: Traffic, canaries: Sequence[CanaryResult], monitor: HealthMonitor) -> bool:
    """Print the first failures and the bars. Return whether all bars are met."""
    mismatches = [canary.mismatch for canary in canaries if canary.mismatch]
    for mismatch in mismatches[:MAX_MISMATCHES_PRINTED]:
        print(mismatch)
    logged_errors = monitor.logged_errors()
    for line, count in logged_errors.most_common(MAX_LOG_LINES_PRINTED):
        print(f"logged {count} ×: {line}")
    dead = monitor.dead_processes()
    counts = {
        " ".join(["dead processes", *dead]): len(dead),
        "hung requests": sum(result.failure == HANG for result in hostile.results),
        "server errors or missing responses": sum(result.failure not in ("", HANG) for result in hostile.results),
        "internal errors in the logs": logged_errors.total(),
        f"wrong responses to {len(canaries)} canaries": len(mismatches),
        "failed valid requests": sum(bool(result.failure) for result in valid.results),
    }
    met = stats.bars({f"no {name}: {count}": not count for name, count in counts.items()})
    return check_canary_latency(hostile.canary_latencies_s(canaries), valid.canary_latencies_s(canaries)) and met


def check_canary_latency(during_hostile_s: Sequence[float], during_valid_s: Sequence[float]) -> bool:
    if min(len(during_hostile_s), len(during_valid_s)) < 2:
        return stats.bars({"canary latency: too few canaries to compare": False})
    for name, latencies_s in (("hostile", during_hostile_s), ("valid", during_valid_s)):
        print(
            f"{len(latencies_s)} canaries during {name} requests: "
            f"median {1e3 * statistics.median(latencies_s):.1f} ms, p99 {1e3 * p99(latencies_s):.1f} ms"
        )
    ratio = p99(during_hostile_s) / p99(during_valid_s)
    return stats.at_most("canary p99, hostile relative to valid,", ratio, P99_RATIO_BAR)


def p99(values: Sequence[float]) -> float:
    return statistics.quantiles(values, n=100, method="inclusive")[-1]


async def replay(arguments: argparse.Namespace, cluster: LocalCluster) -> bool:
    """Send the ``--only`` requests one at a time and print each with its result. Return whether none did harm."""
    endpoints = endpoints_of(cluster)
    workers = await describe_workers(endpoints)
    monitor = HealthMonitor(cluster.log_dir, pids_by_name(cluster))
    any_failed = False
    for index in arguments.only:
        request = hostile_request(arguments.seed, index, workers)
        async with Sender(endpoints) as sender:
            result = await sender.send(index, request)
        print(f"{request!r}\n{request}")
        print(f"    got {result.status} after {result.duration_s:.3f} s {result.failure}", flush=True)
        any_failed |= bool(result.failure)
    logged_errors = monitor.logged_errors()
    for line, count in logged_errors.items():
        print(f"logged {count} ×: {line}")
    return not (any_failed or logged_errors or monitor.dead_processes())


async def run(arguments: argparse.Namespace) -> bool:
    print("creating the model and starting the cluster", file=sys.stderr, flush=True)
    with tempfile.TemporaryDirectory() as folder:
        model, drafter = tiny_model.create(Path(folder))
        spec = ClusterSpec(
            verifiers=2,
            model=str(model),
            draft_model=str(model),
            drafter_checkpoint=drafter,
            threads=1,
            settings=(f"router.max_tokens_limit={MAX_TOKENS_LIMIT}",),
        )
        async with LocalCluster(spec) as cluster:
            return await (replay if arguments.only else measure)(arguments, cluster)


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument(
        "--requests",
        type=int,
        default=SampleSize(100_000, quick=QUICK_REQUESTS),
        help="number of hostile requests (default: %(default)s)",
    )
    options.add_argument(
        "--rate", type=float, default=100, help="requests per second, hostile or valid (default: %(default)s)"
    )
    options.add_argument("--seed", type=int, default=0, help="seed of the generated requests (default: %(default)s)")
    options.add_argument("--only", type=int, nargs="+", metavar="INDEX", help="replay only these hostile requests")
    with benchmark_run(options) as arguments:
        met = asyncio.run(run(arguments))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
