"""Waiting for a concurrency slot, and the event queue's backpressure."""

import asyncio
import time

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from paceline.common.types.errors import DeadlineExceeded, Overloaded
from paceline.common.types.requests import Quota
from paceline.router.placement.fair_queue import FairQueue
from paceline.router.placement.ticket import Ticket, Work
from paceline.router.tenants.admission import Admission

from tests.support.waiting import PATIENCE_S, bounded


class ReleasingAdmission(Admission):
    async def acquire(self, ticket, timeout_s):
        """Release a ticket that fails to get a slot, as the router does."""
        try:
            await super().acquire(ticket, timeout_s)
        except BaseException:
            self.release(ticket, Work())
            raise


def make_admission(max_running: int, max_waiting: int) -> tuple[FairQueue, Admission]:
    slots = FairQueue(max_running, max_waiting)
    return slots, ReleasingAdmission(slots, time.monotonic, lambda: None)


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
    assert (slots.num_slots, slots.num_waiting) == (0, 0)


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
    assert slots.num_slots == 0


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
    assert (slots.num_slots, slots.num_waiting) == (1, 0)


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
        assert len(running) <= slots.num_slots <= max_running
    for _ in requests:  # release every admitted request, which admits others
        for _ in range(4):
            await asyncio.sleep(0)
        while running:
            admission.release(running.pop(), Work(1, 1))
    ends = await bounded(asyncio.gather(*requests, return_exceptions=True))
    assert all(isinstance(end, None | DeadlineExceeded | Overloaded | asyncio.CancelledError) for end in ends), ends
    assert (slots.num_slots, slots.num_waiting) == (0, 0)
