"""Waiting for a concurrency slot, and the event queue's backpressure."""

from __future__ import annotations

import asyncio
import time

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from paceline.placement.start import LatencyTargets
from paceline.router.tenants.admission import Admission, ConcurrencySlots, Ticket, Work
from paceline.types.errors import DeadlineExceeded, Overloaded
from paceline.types.requests import Quota

from tests.waiting import PATIENCE_S, bounded


def make_admission(max_running: int, max_waiting: int) -> tuple[ConcurrencySlots, Admission]:
    slots = ConcurrencySlots(max_running, max_waiting)
    return slots, Admission(slots, time.monotonic)


def ticket(tenant: str = "a") -> Ticket:
    return Ticket(tenant, Quota(), Work(1, 10))


async def test_slots_are_granted_in_order() -> None:
    slots, admission = make_admission(1, 2)
    entered = []

    async def run_request(name: str) -> None:
        own_ticket = ticket()
        await admission.acquire(own_ticket, PATIENCE_S)
        entered.append(name)
        await asyncio.sleep(0.01)
        admission.release(own_ticket, own_ticket.max_work)

    await asyncio.gather(*(run_request(name) for name in "abc"))
    assert entered == list("abc")
    assert (slots.num_running, slots.num_waiting) == (0, 0)


async def test_a_full_queue_rejects_with_retry_after() -> None:
    _, admission = make_admission(1, 0)
    await admission.acquire(ticket(), PATIENCE_S)
    with pytest.raises(Overloaded, match=r"^the queue is full \(tenant a: 1 running, 0 waiting\)") as caught:
        await admission.acquire(ticket(), PATIENCE_S)
    assert 0 < caught.value.retry_after_s <= 60


async def test_waiting_ends_with_the_deadline() -> None:
    slots, admission = make_admission(1, 1)
    running = ticket()
    await admission.acquire(running, PATIENCE_S)
    with pytest.raises(DeadlineExceeded):
        await admission.acquire(ticket(), 0.01)
    assert slots.num_waiting == 0
    admission.release(running, running.max_work)
    assert slots.num_running == 0


@pytest.mark.parametrize("first", ["cancelled", "admitted"])
async def test_a_cancelled_waiter_leaks_no_slot(first: str) -> None:
    slots, admission = make_admission(1, 2)
    running = ticket()
    await admission.acquire(running, PATIENCE_S)
    waiting = [asyncio.create_task(admission.acquire(ticket(), PATIENCE_S)) for _ in range(2)]
    await asyncio.sleep(0)
    if first == "admitted":  # in the same loop iteration
        admission.release(running, running.max_work)
        waiting[0].cancel()
    else:
        waiting[0].cancel()
        await asyncio.sleep(0)
        admission.release(running, running.max_work)
    await waiting[1]
    assert (slots.num_running, slots.num_waiting) == (1, 0)


STEPS = st.sampled_from(["enter", "enter other", "enter soon over", "leave", "cancel", "turn", "turn"])


@given(st.lists(STEPS, max_size=40), st.integers(1, 3), st.integers(0, 3))
@example(["enter", "enter", "turn", "cancel", "leave"], 1, 1)
@example(["enter", "enter", "enter soon over", "turn", "enter other", "turn", "leave"], 1, 2)
async def test_no_slot_is_leaked_or_granted_twice(steps: list[str], max_running: int, waiting: int) -> None:
    """Timeouts, cancellations, admissions and rejections coincide in one loop iteration, in every order."""
    slots, admission = make_admission(max_running, waiting)
    requests, running = list[asyncio.Task[None]](), list[Ticket]()

    async def run_request(tenant: str, timeout_s: float) -> None:
        own_ticket = ticket(tenant)
        await admission.acquire(own_ticket, timeout_s)
        running.append(own_ticket)

    for step in steps:
        if step.startswith("enter"):
            tenant, timeout_s = "b" if "other" in step else "a", 0.0 if "over" in step else PATIENCE_S
            requests.append(asyncio.create_task(run_request(tenant, timeout_s)))
        elif step == "cancel" and requests:
            requests[len(requests) // 2].cancel()
        elif step == "leave" and running:
            admission.release(running.pop(), Work(1, 1))
        elif step == "turn":
            await asyncio.sleep(0)
        assert len(running) <= slots.num_running <= max_running
    for _ in requests:  # release every admitted request, which admits others
        for _ in range(4):
            await asyncio.sleep(0)
        while running:
            admission.release(running.pop(), Work(1, 1))
    ends = await bounded(asyncio.gather(*requests, return_exceptions=True))
    assert all(isinstance(end, None | DeadlineExceeded | Overloaded | asyncio.CancelledError) for end in ends), ends
    assert (slots.num_running, slots.num_waiting) == (0, 0)


def test_with_a_target_a_slot_goes_to_a_request_that_can_still_meet_it() -> None:
    slots = ConcurrencySlots(1, 5, LatencyTargets(ttft_s=2))
    running, late, timely = ticket(), ticket(), ticket()
    for arriving, now in ((running, 0), (late, 0), (timely, 3)):
        slots.arrive(arriving, now)
    assert slots.release(running, Work(), 3.5) == [timely]
    assert slots.release(timely, Work(), 4) == [late]


async def test_with_a_target_a_request_asks_for_a_late_ones_slot_and_is_refused_after_the_timeout() -> None:
    slots = ConcurrencySlots(1, 5, LatencyTargets(ttft_s=2, queue_timeout_s=0.01))
    asked = []
    admission = Admission(slots, time.monotonic, asked.append)
    await admission.acquire(ticket(), PATIENCE_S)
    with pytest.raises(Overloaded, match="queue limit"):
        await admission.acquire(ticket(), PATIENCE_S)
    assert (asked, slots.num_waiting) == ([None], 0)
