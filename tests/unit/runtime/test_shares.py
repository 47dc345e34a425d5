"""Shares of an amount, turns on threads, and work moved off the event loop."""

import sys
import threading
from collections import Counter
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.runtime.threads.offload import INLINE_BYTES, offload
from paceline.runtime.threads.shares import FairExecutor, Shares
from paceline.types.errors import Overloaded, Unavailable

from tests.waiting import PATIENCE_S


def test_a_lone_tenant_gets_everything_and_a_later_one_its_share() -> None:
    shares = Shares(12)
    assert [sum(shares.take(tenant) for _ in range(99)) for tenant in "abca"] == [12, 6, 4, 0]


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
