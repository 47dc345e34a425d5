"""Whether one tenant can harm another, by the number of its requests or by their size.

Case overload: tenant shares when the offered load is four times the router's capacity.

An in-process router with 32 concurrency slots serves a fake target whose steps take a fixed time per row. Its capacity
is the throughput with one closed-loop client per slot, measured before and after. A modest tenant requests less than
its share, first alone and then beside three tenants that request more than theirs. Early arrivals hold every slot for
a while, so the first minute of overload is not counted. With --quick, the target is four times as fast and every phase
is a quarter as long.

Bars:
  - Every tenant gets its weighted max-min fair share of the tokens, within 10 %.
  - The modest tenant queues no longer than it did alone plus the duration of one of its responses.
  - Every rejection takes at most 5 ms of router CPU time, and 99 % take at most 5 ms of wall-clock time.
  - Goodput is at least 0.9 of the capacity.

Case largest: `paceline up --model fake:step_ms=8` with default settings and two API keys. A light tenant streams one
short response after another, first alone. Then, for each kind of request, a heavy tenant sends the largest valid one
back to back; one that is unfinished at the end of its phase is cancelled. --against also measures another checkout.

Bars, for each kind:
  - No request is refused or fails.
  - The light tenant's 99th-percentile gap between tokens is at most 3 times that when alone.
"""

import asyncio
import math
import random
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Coroutine, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

from paceline.common.types.errors import Overloaded
from paceline.common.types.requests import Committed, Completed, Quota, Request, SamplingRequest, Started
from paceline.local.spec import ClusterSpec
from paceline.router.router import Router

from bench.lib import stats
from bench.lib.arguments import SampleSize, base_parser
from bench.lib.checkout import THIS, add_against_option, checkouts_to_compare
from bench.lib.harness import OFF, cluster
from bench.lib.progress import track
from bench.lib.report import benchmark_run
from bench.serving import fairness_largest
from bench.serving.fairness_requests import KINDS

CASES = ("overload", "largest")
MAX_SESSIONS = 32
MAX_WAITING = 64
ROW_MS = 8.0
WARM_UP_S = 5.0  # until clients receive tokens
SETTLE_S = 60.0  # until tenants have their shares
OVERLOAD_S = 90.0
QUICK_TIME_SCALE = 0.25  # Shares within 10 % need as many requests as a full run has, so --quick compresses time.
SHARE_TOLERANCE = 0.1
MAX_REJECTION_MS = 5.0
MIN_GOODPUT = 0.9


@dataclass(frozen=True, slots=True)
class Tenant:
    name: str
    weight: int
    offered_load: float  # as a multiple of the capacity
    output_tokens: int


MODEST = Tenant("modest", weight=2, offered_load=0.15, output_tokens=12)
TENANTS = (
    Tenant("flooding", weight=1, offered_load=2.5, output_tokens=40),
    Tenant("busy", weight=2, offered_load=0.65, output_tokens=20),
    Tenant("heavy", weight=3, offered_load=0.7, output_tokens=80),
    MODEST,
)


@dataclass(slots=True)
class TenantStats:
    requested_tokens: int = 0
    received_tokens: int = 0
    queue_s: list[float] = field(default_factory=list)
    response_s: list[float] = field(default_factory=list)  # from admission to completion
    rejection_wall_s: list[float] = field(default_factory=list)
    rejection_cpu_s: list[float] = field(default_factory=list)


StatsByTenant = defaultdict[str, TenantStats]
ClientLoop = Coroutine[Any, Any, None]


def total_tokens(by_tenant: StatsByTenant) -> int:
    return sum(observed.received_tokens for observed in by_tenant.values())


def fair_shares(by_tenant: StatsByTenant) -> dict[str, float]:
    """Return the weighted max-min fair shares: what one tenant does not request is divided among the others."""
    shares = {}
    remaining_share = 1.0
    remaining_weight = sum(tenant.weight for tenant in TENANTS)
    for tenant in sorted(TENANTS, key=lambda tenant: by_tenant[tenant.name].requested_tokens / tenant.weight):
        requested_share = by_tenant[tenant.name].requested_tokens / total_tokens(by_tenant)
        shares[tenant.name] = min(requested_share, remaining_share * tenant.weight / remaining_weight)
        remaining_share -= shares[tenant.name]
        remaining_weight -= tenant.weight
    return shares


async def send_request(router: Router, tenant: Tenant, by_tenant: StatsByTenant) -> None:
    sampling = SamplingRequest(max_tokens=tenant.output_tokens, seed=1)
    request = Request(tokens=(1,), sampling=sampling, speculation=OFF, tenant=tenant.name, quota=Quota(tenant.weight))
    by_tenant[tenant.name].requested_tokens += tenant.output_tokens
    phase_started = time.perf_counter()
    cpu_before_s = time.thread_time()
    try:
        async with aclosing(router.generate(request)) as events:
            async for event in events:
                observed = by_tenant[tenant.name]  # Looked up anew, because the end of the warm-up clears it.
                now = time.perf_counter()
                match event:
                    case Started():
                        observed.queue_s.append(now - phase_started)
                        phase_started = now
                    case Committed():
                        observed.received_tokens += len(event.verdict.tokens)
                    case Completed():
                        observed.response_s.append(now - phase_started)
    except Overloaded:
        by_tenant[tenant.name].rejection_wall_s.append(time.perf_counter() - phase_started)
        by_tenant[tenant.name].rejection_cpu_s.append(time.thread_time() - cpu_before_s)


async def closed_loop(router: Router, tenant: Tenant, by_tenant: StatsByTenant) -> None:
    while True:
        await send_request(router, tenant, by_tenant)


async def open_loop(router: Router, tenant: Tenant, by_tenant: StatsByTenant, capacity_tokens_per_s: float) -> None:
    """Send the tenant's offered load, whether or not earlier requests have finished."""
    requests_per_s = tenant.offered_load * capacity_tokens_per_s / tenant.output_tokens
    rng = random.Random(tenant.name)  # noqa: S311
    loop = asyncio.get_running_loop()
    next_arrival = loop.time()
    async with asyncio.TaskGroup() as requests:
        while True:
            requests.create_task(send_request(router, tenant, by_tenant))
            next_arrival += rng.uniform(0.5, 1.5) / requests_per_s
            await asyncio.sleep(next_arrival - loop.time())


async def sleep_with_progress(duration_s: float, label: str) -> None:
    deadline = time.monotonic() + duration_s
    for _ in track(range(math.ceil(duration_s)), f"{label}, seconds"):
        await asyncio.sleep(min(1.0, deadline - time.monotonic()))


async def run_phase(
    label: str, clients: Sequence[ClientLoop], by_tenant: StatsByTenant, warm_up_s: float, duration_s: float
) -> float:
    """Run the clients and return their total tokens/s. ``by_tenant`` keeps only what follows the warm-up."""
    tasks = [asyncio.create_task(client) for client in clients]
    try:
        await sleep_with_progress(warm_up_s, f"{label}, warm-up")
        by_tenant.clear()
        started = time.perf_counter()
        await sleep_with_progress(duration_s, label)
        return total_tokens(by_tenant) / (time.perf_counter() - started)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def measure(overload_s: float, time_scale: float) -> bool:
    spec = ClusterSpec(drafts=0, model=f"fake:row_ms={ROW_MS * time_scale:g},eos=0", drafter_checkpoint="none")
    warm_up_s = WARM_UP_S * time_scale
    short_phase_s = overload_s / 6
    async with cluster(spec, max_sessions=MAX_SESSIONS, max_waiting=MAX_WAITING) as router:

        async def measure_capacity() -> float:
            by_tenant = StatsByTenant(TenantStats)
            clients = [closed_loop(router, TENANTS[0], by_tenant) for _ in range(MAX_SESSIONS)]
            return await run_phase("capacity", clients, by_tenant, warm_up_s, short_phase_s)

        capacity = await measure_capacity()
        alone = StatsByTenant(TenantStats)
        clients = [open_loop(router, MODEST, alone, capacity)]
        await run_phase("modest tenant alone", clients, alone, warm_up_s, short_phase_s)
        overloaded = StatsByTenant(TenantStats)
        clients = [open_loop(router, tenant, overloaded, capacity) for tenant in TENANTS]
        goodput = await run_phase("overload", clients, overloaded, SETTLE_S * time_scale, overload_s)
        capacity_after = await measure_capacity()
    print(
        f"capacity: {capacity:.0f} tokens/s before, {capacity_after:.0f} after; "
        f"{MAX_SESSIONS} concurrency slots, a queue of {MAX_WAITING}"
    )
    return report(alone[MODEST.name], overloaded, goodput / statistics.fmean((capacity, capacity_after)))


def report(modest_alone: TenantStats, overloaded: StatsByTenant, relative_goodput: float) -> bool:
    for tenant in TENANTS:
        observed = overloaded[tenant.name]
        print(
            f"{tenant.name}, weight {tenant.weight}, offering {tenant.offered_load:g} of the capacity: "
            f"{len(observed.queue_s)} requests admitted, {len(observed.rejection_wall_s)} rejected; queueing time "
            f"median {1e3 * statistics.median(observed.queue_s):.0f} ms, maximum {1e3 * max(observed.queue_s):.0f} ms"
        )
    met = True
    for name, fair_share in fair_shares(overloaded).items():
        share = overloaded[name].received_tokens / total_tokens(overloaded)
        bar = f"token share of {name} within {SHARE_TOLERANCE:.0%} of {fair_share:.3f}: {share:.3f}"
        met &= stats.bars({bar: abs(share / fair_share - 1) <= SHARE_TOLERANCE})
    modest = overloaded[MODEST.name]
    limit_s = max(modest_alone.queue_s) + statistics.median(modest.response_s)
    met &= stats.at_most(f"longest queueing time of {MODEST.name} in s", max(modest.queue_s), limit_s)
    cpu_ms = [1e3 * sample for observed in overloaded.values() for sample in observed.rejection_cpu_s]
    wall_ms = [1e3 * sample for observed in overloaded.values() for sample in observed.rejection_wall_s]
    print(f"slowest rejection: {max(wall_ms):.2f} ms of wall-clock time")
    met &= stats.goal_at_most("CPU ms of any rejection", max(cpu_ms), MAX_REJECTION_MS)
    met &= stats.goal_at_most(
        "p99 wall-clock ms of a rejection", statistics.quantiles(wall_ms, n=100)[-1], MAX_REJECTION_MS
    )
    return stats.goal_at_least("goodput / capacity", relative_goodput, MIN_GOODPUT) and met


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument(
        "--seconds",
        type=float,
        default=SampleSize(OVERLOAD_S, quick=OVERLOAD_S * QUICK_TIME_SCALE),
        help="measured duration of the overload (default: %(default)s)",
    )
    add = options.add_argument
    add("--cases", nargs="+", choices=CASES, default=CASES, help="cases to run (default: all)")
    add("--kinds", nargs="+", choices=KINDS, default=list(KINDS), help="kinds of large request (default: all)")
    add(
        "--kind-seconds",
        type=float,
        default=SampleSize(fairness_largest.PHASE_S, quick=fairness_largest.PHASE_S / 2),
        help="duration for each kind (default: %(default)s)",
    )
    add_against_option(options)
    with benchmark_run(options) as arguments:
        met = True
        if "overload" in arguments.cases:
            print("case overload")
            met &= asyncio.run(measure(arguments.seconds, QUICK_TIME_SCALE if arguments.quick else 1.0))
        if "largest" in arguments.cases:
            for name, checkout in checkouts_to_compare(arguments.against).items():
                print(f"case largest, {name} checkout")
                met &= fairness_largest.measure(checkout, arguments.kinds, arguments.kind_seconds) or name != THIS
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
