"""Shares of an amount, turns on threads, and work moved off the event loop."""

import asyncio
import sys
import threading
from collections import Counter
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.common.runtime.threads.offload import INLINE_BYTES, offload
from paceline.common.runtime.threads.shares import FairExecutor, FairSemaphore, Shares
from paceline.common.types.errors import Overloaded, Unavailable

from tests.support.waiting import PATIENCE_S


def test_a_lone_tenant_gets_everything_and_a_later_one_its_share() -> None:
    shares = Shares(12)
    assert [sum(shares.take(tenant) for _ in range(99)) for tenant in "abca"] == [12, 6, 4, 0]


def test_later_tenants_share_only_the_reserve() -> None:
    shares = Shares(12, reserve=3)
    assert [sum(shares.take(tenant) for _ in range(99)) for tenant in "abca"] == [12, 3, 0, 0]


@given(st.lists(st.tuples(st.sampled_from("abcdefgh"), st.integers(0, 12)), max_size=60))
def test_the_total_is_bounded_and_released_in_full(claims: list[tuple[str, int]]) -> None:
    shares, held = Shares(12), Counter[str]()
    for tenant, amount in claims:
        held[tenant] += amount * shares.take(tenant, amount)
    assert held.total() <= 24
    for tenant, amount in held.items():
        shares.release(tenant, amount)
    assert [shares.take("x", 12), shares.take("y", 6), shares.take("y")] == [True, True, False]


def test_tenants_take_turns() -> None:
    executor, order = FairExecutor("test", max_jobs=16), list[str]()
    gates = {tenant: threading.Event() for tenant in ("stuck", "a")}
    for tenant, gate in gates.items():
        executor.submit(tenant, partial(gate.wait, PATIENCE_S))
    jobs = [executor.submit(tenant, partial(order.append, tenant)) for tenant in "aaabbc"]
    gates["a"].set()
    for job in jobs:
        job.result(PATIENCE_S)
    gates["stuck"].set()
    executor.close()
    assert "".join(order) == "bcabaa"


def test_heavy_jobs_wait_for_room_in_turn_and_weightless_ones_pass() -> None:
    executor, gate = FairExecutor("test", max_jobs=16, threads_per_tenant=2, max_weight=10), threading.Event()
    executor.submit("a", partial(gate.wait, PATIENCE_S), 6)
    heavy, light = executor.submit("b", partial(gate.wait, PATIENCE_S), 20), executor.submit("c", int, 1)
    assert executor.submit("d", int).result(PATIENCE_S) == 0
    assert not any(job.running() or job.done() for job in (heavy, light))
    heavy.cancel()
    assert light.result(PATIENCE_S) == 0
    too_heavy = executor.submit("b", int, 20)
    gate.set()
    assert too_heavy.result(PATIENCE_S) == 0  # it runs alone
    executor.close()


async def test_tenants_take_turns_at_a_semaphore_and_cancelled_waiters_hold_nothing() -> None:
    semaphore, order = FairSemaphore(), list[str]()

    async def enter(tenant: str) -> None:
        async with semaphore.turn(tenant):
            order.append(tenant)

    async with semaphore.turn("a"):
        tasks = [asyncio.create_task(enter(tenant), eager_start=True) for tenant in "aaaxybbc"]
        tasks[4].cancel()  # while it waits
    tasks[3].cancel()  # just after it got the permit
    await asyncio.wait(tasks, timeout=PATIENCE_S)
    assert "".join(order) == "bcabaa"


def test_a_job_holds_its_share_until_it_ends_or_is_dropped() -> None:
    executor, gate = FairExecutor("test", max_jobs=2), threading.Event()
    running, queued = (executor.submit("a", partial(gate.wait, PATIENCE_S)) for _ in range(2))
    assert not running.cancel()
    with pytest.raises(Overloaded):
        executor.submit("a", int)
    assert queued.cancel()
    queued = executor.submit("a", int)
    assert isinstance(executor.submit("b", partial(int, "x")).exception(PATIENCE_S), ValueError)
    executor.close()
    gate.set()
    assert running.result(PATIENCE_S)
    assert isinstance(queued.exception(PATIENCE_S), Unavailable)
    with pytest.raises(Unavailable):
        executor.submit("a", int)


async def test_only_large_work_leaves_the_event_loop() -> None:
    assert await offload("a", threading.get_ident, num_bytes=INLINE_BYTES) == threading.get_ident()
    assert await offload("a", threading.get_ident, num_bytes=INLINE_BYTES + 1) != threading.get_ident()
    assert await offload("a", sys.getswitchinterval) < sys.getswitchinterval()
