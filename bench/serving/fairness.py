"""Do tenants get their shares of a router that four times as much is asked of as it can do?

A target that is a table, whose steps take a fixed time for each row, and a router with few places, in this process. Its
capacity is what it does for as many clients as it has places, each asking again at once; it is measured before and
after. A modest tenant asks for less than its share, first alone, then beside three that ask for more than theirs, one
of them for two and a half times the capacity. Who came first has all places for a while, so the first minute of that
doesn't count.

The bars: every tenant gets what is due to it within 10 %, by weight, and nobody more than it asks for; the modest one
waits no longer than it did alone, and one of its answers takes; every refusal takes the router at most 5 ms of its own
time, and 99 of 100 take no more by the clock, which goes on while other processes run; and at least 0.9 of the capacity
is used.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Coroutine, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

from paceline.local.spec import ClusterSpec
from paceline.router.router import Router
from paceline.types.errors import Overloaded
from paceline.types.requests import Committed, Completed, Quota, Request, SamplingRequest, Started

from bench.lib.arguments import base_parser
from bench.lib.harness import OFF, cluster
from bench.lib.report import benchmark_run

PLACES, WAITING = 32, 64
TARGET = "fake:row_ms=8,eos=0"
SETTLE_S, WARM_UP_S = 60.0, 5.0  # until tenants have their shares; until clients are answered
SHARE_BAR, REFUSAL_BAR_MS, GOODPUT_BAR = 0.1, 5.0, 0.9


@dataclass(frozen=True, slots=True)
class Tenant:
    """Who asks, and for what."""

    name: str
    weight: int
    asks: float  # of the capacity
    answer: int  # tokens


MODEST = Tenant("modest", weight=2, asks=0.15, answer=12)
TENANTS = (
    Tenant("flooding", weight=1, asks=2.5, answer=40),
    Tenant("busy", weight=2, asks=0.65, answer=20),
    Tenant("heavy", weight=3, asks=0.7, answer=80),
    MODEST,
)


@dataclass(slots=True)
class Seen:
    """What came of a tenant's requests."""

    asked: int = 0  # tokens
    tokens: int = 0
    waits: list[float] = field(default_factory=list)  # seconds until an answer began
    answers: list[float] = field(default_factory=list)  # seconds from there to its end
    refusals: list[tuple[float, float]] = field(default_factory=list)  # seconds by the clock, and of this thread


Book = defaultdict[str, Seen]


def due(book: Book) -> dict[str, float]:
    """Shares of the tokens that all got: by weight, and what somebody didn't ask for is the others'."""
    shares: dict[str, float] = {}
    tokens, left, weight = sum(seen.tokens for seen in book.values()), 1.0, sum(tenant.weight for tenant in TENANTS)
    for tenant in sorted(TENANTS, key=lambda tenant: book[tenant.name].asked / tenant.weight):
        shares[tenant.name] = min(book[tenant.name].asked / tokens, left * tenant.weight / weight)
        left -= shares[tenant.name]
        weight -= tenant.weight
    return shares


# Asking ---------------------------------------------------------------------------------------------------------------


async def ask(router: Router, tenant: Tenant, book: Book) -> None:
    """One request, to its end."""
    sampling = SamplingRequest(max_tokens=tenant.answer, seed=1)
    quota = Quota(tenant.weight)
    request = Request(tokens=(1,), sampling=sampling, speculation=OFF, tenant=tenant.name, quota=quota)
    book[tenant.name].asked += tenant.answer
    since, worked = time.perf_counter(), time.thread_time()
    try:
        async with aclosing(router.generate(request)) as events:
            async for event in events:
                seen, now = book[tenant.name], time.perf_counter()
                match event:
                    case Started():
                        seen.waits.append(now - since)
                        since = now
                    case Committed():
                        seen.tokens += len(event.verdict.tokens)
                    case Completed():
                        seen.answers.append(now - since)
    except Overloaded:
        book[tenant.name].refusals.append((time.perf_counter() - since, time.thread_time() - worked))


async def ask_again(router: Router, tenant: Tenant, book: Book) -> None:
    """One request after the other."""
    while True:
        await ask(router, tenant, book)


async def ask_at(rate: float, router: Router, tenant: Tenant, book: Book) -> None:
    """So many requests a second, whatever becomes of them."""
    rng, loop = random.Random(tenant.name), asyncio.get_running_loop()  # noqa: S311  # when they come
    at = loop.time()
    async with asyncio.TaskGroup() as asked:
        while True:
            asked.create_task(ask(router, tenant, book))
            at += rng.uniform(0.5, 1.5) / rate
            await asyncio.sleep(at - loop.time())


async def watch(
    book: Book, seconds: float, clients: Sequence[Coroutine[Any, Any, None]], *, after_s: float = WARM_UP_S
) -> float:
    """Let clients ask; what they see from ``after_s`` on is in the book. Tokens a second, of all."""
    asking = [asyncio.ensure_future(client) for client in clients]
    try:
        await asyncio.sleep(after_s)
        book.clear()
        since = time.perf_counter()
        await asyncio.sleep(seconds)
        return sum(seen.tokens for seen in book.values()) / (time.perf_counter() - since)
    finally:
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)


# The bench ------------------------------------------------------------------------------------------------------------


async def measure(arguments: argparse.Namespace) -> bool:
    spec = ClusterSpec(drafts=0, model=TARGET, drafter_checkpoint="none")
    async with cluster(spec, max_sessions=PLACES, max_waiting=WAITING, cohorts=1) as router:

        async def capacity() -> float:
            book = Book(Seen)
            clients = [ask_again(router, TENANTS[0], book) for _ in range(PLACES)]
            return await watch(book, arguments.seconds / 6, clients)

        def asking(tenant: Tenant, book: Book) -> Coroutine[Any, Any, None]:
            return ask_at(tenant.asks * before / tenant.answer, router, tenant, book)

        before = await capacity()
        alone, together = Book(Seen), Book(Seen)
        await watch(alone, arguments.seconds / 6, [asking(MODEST, alone)])
        everybody = [asking(tenant, together) for tenant in TENANTS]
        used = await watch(together, arguments.seconds, everybody, after_s=SETTLE_S)
        after = await capacity()
    print(f"capacity: {before:.0f} tokens/s before, {after:.0f} after; {PLACES} places, {WAITING} to wait")
    return judged(alone[MODEST.name], together, used / statistics.fmean((before, after)))


def judged(alone: Seen, together: Book, goodput: float) -> bool:
    """Print what was seen, beside the bars; whether they are met. ``goodput`` is of the capacity."""
    tokens, met = sum(seen.tokens for seen in together.values()), True
    for tenant in TENANTS:
        seen = together[tenant.name]
        waits = f"waited {1e3 * statistics.median(seen.waits):.0f} ms, {1e3 * max(seen.waits):.0f} at most"
        print(f"{tenant.name}, weight {tenant.weight}, asks for {tenant.asks:g} of the capacity: "
              f"{len(seen.waits)} answers begun, {len(seen.refusals)} refused; {waits}")  # fmt: skip
    for name, share in due(together).items():
        got = together[name].tokens / tokens
        fair = abs(got / share - 1) <= SHARE_BAR
        met &= bar(f"{name} gets {share:.3f} of all tokens, within {SHARE_BAR:.0%}", f"{got:.3f}", fair)
    modest = together[MODEST.name]
    most, longest = max(alone.waits) + statistics.median(modest.answers), max(modest.waits)
    met &= bar(f"{MODEST.name} waits at most {1e3 * most:.0f} ms", f"{1e3 * longest:.0f}", longest <= most)
    clock, own = zip(*(refusal for seen in together.values() for refusal in seen.refusals), strict=True)
    late, worked = 1e3 * statistics.quantiles(clock, n=100)[-1], 1e3 * max(own)
    met &= bar(f"a refusal takes the router at most {REFUSAL_BAR_MS:g} ms", f"{worked:.2f}", worked <= REFUSAL_BAR_MS)
    told = f"{late:.2f}, the longest {1e3 * max(clock):.2f}"
    met &= bar(f"99 of 100 refusals come within {REFUSAL_BAR_MS:g} ms", told, late <= REFUSAL_BAR_MS)
    return met & bar(f"goodput at least {GOODPUT_BAR:g} of the capacity", f"{goodput:.2f}", goodput >= GOODPUT_BAR)


def bar(name: str, got: str, met: bool) -> bool:
    """Print a bar, and whether it is met."""
    print(f"bar: {name}: {got} {'met' if met else 'MISSED'}")
    return met


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--seconds", type=float, default=90.0, help="under overload (default: %(default)s)")
    with benchmark_run(options) as arguments:
        met = asyncio.run(measure(arguments))
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
