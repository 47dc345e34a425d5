"""Checks that no response is lost while the processes of a local cluster are killed, paused and drained.

The cluster has two verifiers, two draft workers and two router replicas. Its models are fakes with realistic step
times. 32 clients each repeat one request, 24 over the SDK and 8 over plain HTTP. Meanwhile processes of every kind,
including the Redis server of the routers' state, get SIGKILL, SIGSTOP for 10 s, SIGTERM or a drain: singly, together
and in turn. Every response is compared with the one that the same client got from the undisturbed cluster.

Bars: no response is lost over the SDK, none differs in any token, and none ends early over HTTP without an error.

A second cluster gets the same faults with latency targets and more load than fits. Its clients retry, resume and
cancel, also while they are queued, ask for several choices, and use a route with a fallback.

Bars: every call is served with the right text or cleanly refused, unless a fault explicitly interrupts it. Afterwards
no queued request, slot, session, KV page or budget reservation is left.

--quick injects every fault, with shorter pauses and intervals. Most of its time goes to restarting processes.
"""

import argparse
import asyncio
import random
import signal
import sys
from collections.abc import Sequence

from paceline.local.spec import ClusterSpec

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.progress import track
from bench.lib.report import benchmark_run
from tests.acceptance.chaos import overloaded
from tests.acceptance.chaos.faults import Fault, all_faults
from tests.acceptance.chaos.probes import ProbeClient, probe_clients
from tests.acceptance.chaos.workload import (
    FaultSpan,
    check_response_bars,
    count_responses,
    mixed_requests,
    print_fault_table,
    record_fault_span,
)
from tests.e2e.hosting import KILLABLE, HostedCluster, hosted_cluster

HTTP_EVERY = 4
PAUSE_S = 10.0
QUICK_PAUSE_S = 6.0  # still longer than the router's heartbeat timeout, so that a paused worker is declared lost
FAULT_INTERVAL_S = 5.0  # from one recovery to the next fault
QUICK_FAULT_INTERVAL_S = 0.5
POLL_S = 0.1
CLUSTER = ClusterSpec(
    drafts=2,
    verifiers=2,
    routers=2,
    threads=1,
    restart=KILLABLE,
    settings=("router.drain_timeout_s=5", "router.draft_ahead=always"),
    model="fake:step_ms=20,eos=0",
    draft_model="fake:quality=0.8,step_ms=2,eos=0",
)


async def inject_faults(
    hosted: HostedCluster, faults: Sequence[Fault], interval_s: float, spans: list[FaultSpan]
) -> None:
    """Inject the faults in turn, after a period without any for comparison."""
    with record_fault_span("none", spans):
        await asyncio.sleep(2 * interval_s)
    for number, fault in enumerate(faults, 1):
        print(f"fault {number} of {len(faults)}: {fault.name}", file=sys.stderr, flush=True)
        with record_fault_span(fault.name, spans):
            await fault.inject(hosted)
        await asyncio.sleep(interval_s)


async def wait_for_end(injecting: asyncio.Task[None], probes: Sequence[ProbeClient], min_responses: int) -> None:
    """Wait until all faults are over and there are enough responses."""
    await injecting
    for num_responses in track(range(count_responses(probes), min_responses), "remaining responses"):
        while count_responses(probes) <= num_responses:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)


async def measure(
    arguments: argparse.Namespace, hosted: HostedCluster, faults: Sequence[Fault], interval_s: float
) -> bool:
    """Return whether the bars are met. After Ctrl-C or the time limit, the responses so far are evaluated."""
    spans: list[FaultSpan] = []
    async with probe_clients(hosted.address, hosted.http, mixed_requests(), http_every=HTTP_EVERY) as probes:
        await asyncio.gather(*(probe.record_baseline() for probe in probes))
        injecting = asyncio.create_task(inject_faults(hosted, faults, interval_s, spans))
        end = asyncio.create_task(wait_for_end(injecting, probes, arguments.requests))
        work = asyncio.gather(end, *(probe.repeat_until(end.done) for probe in probes))
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGINT, work.cancel)
        try:
            async with asyncio.timeout(60 * arguments.minutes):
                await work
        except TimeoutError, asyncio.CancelledError:
            print("stopped early by Ctrl-C or the time limit")
        finally:
            loop.remove_signal_handler(signal.SIGINT)
            print_fault_table(probes, spans)
    met = check_response_bars(probes, arguments.requests, len(faults), all_injected=not injecting.cancelled())
    hits = sum(status["stats"]["rounds"]["ahead_hits"] for status in (await hosted.statuses()).values())
    return stats.bars({f"rounds took drafts from trees, since the routers last started: {hits}": hits > 0}) and met


def run(arguments: argparse.Namespace) -> bool:
    pause_s = QUICK_PAUSE_S if arguments.quick else PAUSE_S
    interval_s = QUICK_FAULT_INTERVAL_S if arguments.quick else FAULT_INTERVAL_S
    faults = random.Random(arguments.seed).sample(all_faults(pause_s), arguments.faults)
    met = True
    if arguments.only != "overloaded":
        print("starting the cluster", file=sys.stderr, flush=True)
        with hosted_cluster(CLUSTER) as hosted:
            met &= asyncio.run(measure(arguments, hosted, faults, interval_s))
    if arguments.only != "plain":
        print("starting the overloaded cluster", file=sys.stderr, flush=True)
        with overloaded.overloaded_cluster(CLUSTER) as hosted:
            met &= asyncio.run(overloaded.measure(hosted, faults, interval_s, arguments.seed))
    return met


def main() -> int:
    num_faults = len(all_faults(PAUSE_S))
    options = base_parser(__doc__)
    options.add_argument(
        "--requests",
        type=int,
        default=SampleSize(2000, quick=200),
        help="minimum number of responses (default: %(default)s)",
    )
    options.add_argument(
        "--minutes", type=float, default=14, help="time limit of the plain cluster (default: %(default)s)"
    )
    options.add_argument(
        "--faults",
        type=int,
        choices=range(1, num_faults + 1),
        default=num_faults,
        metavar="N",
        help="number of faults to inject (default: all %(default)s)",
    )
    options.add_argument("--seed", type=int, default=0, help="seed for the choice and order of faults (default: 0)")
    options.add_argument("--only", choices=("plain", "overloaded"), help="run only this cluster (default: both)")
    with benchmark_run(options) as arguments:
        met = run(arguments)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
