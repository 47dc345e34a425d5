"""Checks that a cluster stays correct, and does not grow, over 100,000 responses and random faults.

Two routers, two verifiers and two draft workers run the fake engine with tenants, budgets, the audit log and every tier
of the prefix cache. 192 clients use the SDK and all four HTTP APIs, streamed and not; some ask for several choices, and
some cancel. One member of each pair is only ever paused. The other begins as the last release, and is killed, paused,
drained and upgraded. Independently, Sentinel fails Redis over. Caches and tables are small, so that they fill early.
Throughout, 24 more clients overload a third router, which has latency targets and shares Redis and the audit log. They
retry, resume and cancel, also while they are queued, ask for several choices, and use a route with a fallback.

The bars:
- text, finish reason and usage equal those of a plain decoding loop, and no SDK response is lost;
- an HTTP request fails only explicitly, and only if its router is killed or stopped;
- the audit log verifies, and the usage report matches each request;
- budgets equal the report, except for responses that lost their router;
- each call to the overloaded router is served with the right text or cleanly refused;
- no queued request, slot, session, KV page or budget reservation is left at the end;
- each kind of fault hits work in flight;
- memory and descriptors of every permanent process grow by at most 5 % in the second half;
- in heap snapshots, the bounded tables have stopped growing, and other live objects grow by at most 1 MB in that half.

--quick injects each kind of fault once. It ends before the caches are full, so it prints growth without judging it.
A router's tokenizer caches 10,000 of these prompts, so the memory bar needs about 60,000 responses or more.
"""

import asyncio
import gc
import sys
import tempfile
import time
from argparse import Namespace
from collections.abc import Sequence
from pathlib import Path
from typing import TextIO

from paceline.common.config.verifier import VerifierConfig

from bench.lib.arguments import SampleSize, base_parser
from bench.lib.progress import log_elapsed
from bench.lib.report import benchmark_run
from tests.acceptance.overload.calls import Call, connected_caller
from tests.acceptance.overload.crowd import Crowd, check_calls
from tests.acceptance.overload.drill import check_full_service
from tests.acceptance.overload.leftovers import SETTLE_S, check_idle, check_reservations
from tests.acceptance.soak import coverage, growth, heap
from tests.acceptance.soak.audit import check_audit, read_sessions
from tests.acceptance.soak.cluster import Cluster, running_cluster
from tests.acceptance.soak.faults import Fault, inject_when_due, plan_faults
from tests.acceptance.soak.traffic import Traffic, check_responses
from tests.acceptance.soak.usage import check_usage, read_budgets

RESPONSES_PER_REPEAT = 25_000  # of every kind of fault
# Only this releases a session whose router was killed just after opening it.
SESSION_TTL_S = VerifierConfig.model_fields["session_ttl_s"].default
CAPPED_SHARE = 0.01  # the capped tenant's budget, which is about half of what it asks for


async def run_half(
    cluster: Cluster, traffic: Traffic, plan: Sequence[Sequence[Fault]], half: int, size: int, *, seed: int
) -> list[Call]:
    """Run half 0 or 1, until it has ``size`` responses and all its faults are over. Return the crowd's calls."""
    num_before = traffic.num_responses

    def progress() -> float:
        return (half + (traffic.num_responses - num_before) / size) / 2

    def is_over() -> bool:
        return 2 * progress() >= half + 1 and all(task.done() for task in injections)

    async with connected_caller(cluster.overloaded_service) as caller, asyncio.TaskGroup() as tasks:
        await caller.record_baseline()
        crowd = Crowd(caller, 2 * seed + half)
        sequences = ([fault for fault in faults if int(2 * fault.due) == half] for faults in plan)
        injections = [tasks.create_task(inject_when_due(cluster, faults, progress)) for faults in sequences]
        tasks.create_task(crowd.run_until(is_over))
        await traffic.run_until(is_over)
    return crowd.calls


async def check_overload(cluster: Cluster, calls: Sequence[Call]) -> bool:
    """No fault may interrupt a call, because the crowd's router and verifiers are never stopped."""
    service = cluster.overloaded_service
    verifiers = [f"http://{ready.admin}" for ready in cluster.small_verifiers]
    met = check_calls(calls)
    if not await check_idle(service, verifiers):
        return False  # the drill needs an idle service
    async with connected_caller(service) as caller:
        await caller.record_baseline()
        met &= await check_full_service(service, caller)
    met &= await check_idle(service, verifiers)
    met &= await check_reservations(service)
    print("\nthe other routers and their workers:")
    others = [f"http://{member.ready.http or member.ready.admin}" for member in cluster.running]
    return await check_idle(service, others, SESSION_TTL_S + SETTLE_S) and met


async def measure(arguments: Namespace, folder: Path, request_log: TextIO, sample_log: TextIO) -> bool:
    plan = plan_faults(arguments.seed, max(1, arguments.responses // RESPONSES_PER_REPEAT))
    response_cap = max(1, int(arguments.responses * CAPPED_SHARE))
    log_elapsed("starting the cluster")
    async with running_cluster(folder, response_cap) as cluster, asyncio.TaskGroup() as tasks:
        traffic = Traffic(cluster, arguments.seed, request_log)
        sampler = growth.Sampler(cluster, sample_log)
        sampling = tasks.create_task(sampler.run(lambda: traffic.num_responses))
        heap_at_start = await cluster.heap_snapshots("start")
        start, started_at = sampler.sample(), time.time()
        calls = await run_half(cluster, traffic, plan, 0, (arguments.responses + 1) // 2, seed=arguments.seed)
        halfway, halfway_at = await sampler.at_rest(), time.time()
        heap_halfway = await cluster.heap_snapshots("halfway")
        calls += await run_half(cluster, traffic, plan, 1, traffic.num_responses, seed=arguments.seed)
        end = await sampler.at_rest()
        heap_at_end = await cluster.heap_snapshots("end")
        minutes = f"{(halfway_at - started_at) / 60:.1f} and {(time.time() - halfway_at) / 60:.1f} min"
        sampling.cancel()
        verifier_metrics = await cluster.get(cluster.permanent["verifier"].ready.admin, "/metrics")
        met = await check_overload(cluster, calls)
        await cluster.stop_routers()
        budgets = read_budgets(cluster.state.primary)
    print(f"seed {arguments.seed}; the halves took {minutes}")
    met &= check_responses(traffic.exchanges, arguments.responses)
    growth.print_footprints(start, halfway, end)
    met &= arguments.quick or growth.check_growth(halfway, end)
    heap.print_snapshots(heap_at_start, heap_halfway, heap_at_end)
    met &= arguments.quick or heap.check_leaks(heap_halfway, heap_at_end)
    met &= arguments.quick or heap.check_tables_are_full(heap_halfway, heap_at_end)
    sessions = read_sessions(folder / "audit")
    met &= coverage.check_faults([fault for faults in plan for fault in faults], traffic.exchanges, sessions)
    met &= coverage.check_members(cluster, sessions, halfway_at)
    met &= coverage.check_cache(verifier_metrics)
    met &= check_audit(folder / "audit", sessions, traffic.exchanges, cluster.members)
    return check_usage(folder / "audit", traffic.exchanges, budgets, response_cap) and met


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument(
        "--responses",
        type=int,
        default=SampleSize(100_000, quick=4000),
        help="minimum number of complete responses (default: %(default)s)",
    )
    options.add_argument("--seed", type=int, default=0, help="seed of the requests and faults (default: 0)")
    options.add_argument(
        "--keep", type=Path, metavar="FOLDER", help="keep all logs, outcomes and memory samples in this new folder"
    )
    with benchmark_run(options) as arguments, tempfile.TemporaryDirectory() as temporary:
        folder = (arguments.keep or Path(temporary, "soak")).resolve()
        if arguments.responses < 1:
            options.error(f"--responses: expected 1 or more, got {arguments.responses}")
        if folder.exists():
            options.error(f"--keep: expected a new folder, but {folder} exists")
        folder.mkdir(parents=True)
        gc.freeze()  # scanning the imported libraries would stall all clients
        with (folder / "requests.txt").open("w") as request_log, (folder / "samples.csv").open("w") as sample_log:
            met = asyncio.run(measure(arguments, folder, request_log, sample_log))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
