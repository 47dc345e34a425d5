"""Who is let in, who waits, who is turned away; and delivery that never holds up a round."""

from __future__ import annotations

import asyncio
import time

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from paceline.router.admission import Admission, Places, Ticket, Work
from paceline.router.router import FULL, READ, Mailbox
from paceline.types.errors import DeadlineExceeded, Overloaded, Unavailable
from paceline.types.messages import TokenSource, Verdict
from paceline.types.requests import Committed, Quota

from tests.waiting import PATIENCE_S, bounded


def committed(index: int) -> Committed:
    return Committed(index, Verdict((1,), (TokenSource.TARGET_ONLY,), 0, 0, verifier_model_id="m"), index, 1)


def admission_of(most: int, most_waiting: int) -> tuple[Places, Admission]:
    places = Places(most, most_waiting)
    return places, Admission(places, time.monotonic)


def ticket(tenant: str = "a") -> Ticket:
    return Ticket(tenant, Quota(), Work(1, 10))


async def test_places_are_given_in_order() -> None:
    places, admission = admission_of(1, 2)
    entered = []

    async def visit(name: str) -> None:
        mine = ticket()
        await admission.enter(mine, PATIENCE_S)
        entered.append(name)
        await asyncio.sleep(0.01)
        admission.leave(mine, mine.most)

    await asyncio.gather(*(visit(name) for name in "abc"))
    assert entered == list("abc")
    assert (places.under_way, places.waiting) == (0, 0)


async def test_a_full_queue_refuses_at_once_and_says_when_to_come_back() -> None:
    _, admission = admission_of(1, 0)
    await admission.enter(ticket(), PATIENCE_S)
    with pytest.raises(Overloaded, match="1 answers are under way and 0 requests wait") as caught:
        await admission.enter(ticket(), PATIENCE_S)
    assert 0 < caught.value.retry_after_s <= 60


async def test_waiting_ends_with_the_deadline() -> None:
    places, admission = admission_of(1, 1)
    inside = ticket()
    await admission.enter(inside, PATIENCE_S)
    with pytest.raises(DeadlineExceeded):
        await admission.enter(ticket(), 0.01)
    assert places.waiting == 0
    admission.leave(inside, inside.most)
    assert places.under_way == 0


@pytest.mark.parametrize("first_it_is", ["cancelled", "let in"])
async def test_a_place_is_not_lost_on_one_that_is_cancelled(first_it_is: str) -> None:
    places, admission = admission_of(1, 2)
    inside = ticket()
    await admission.enter(inside, PATIENCE_S)
    waiting = [asyncio.create_task(admission.enter(ticket(), PATIENCE_S)) for _ in range(2)]
    await asyncio.sleep(0)
    if first_it_is == "let in":  # in the same moment
        admission.leave(inside, inside.most)
        waiting[0].cancel()
    else:
        waiting[0].cancel()
        await asyncio.sleep(0)
        admission.leave(inside, inside.most)
    await waiting[1]
    assert (places.under_way, places.waiting) == (1, 0)


STEPS = st.sampled_from(["enter", "enter other", "enter soon over", "leave", "cancel", "turn", "turn"])


@given(st.lists(STEPS, max_size=40), st.integers(1, 3), st.integers(0, 3))
@example(["enter", "enter", "turn", "cancel", "leave"], 1, 1)
@example(["enter", "enter", "enter soon over", "turn", "enter other", "turn", "leave"], 1, 2)
async def test_no_place_is_lost_or_given_twice_whatever_happens_in_one_turn(
    steps: list[str], most: int, waiting: int
) -> None:
    """Deadlines, cancellations, places and refusals fall into one turn of the loop in every order."""
    places, admission = admission_of(most, waiting)
    visits, inside = list[asyncio.Task[None]](), list[Ticket]()

    async def visit(tenant: str, timeout_s: float) -> None:
        mine = ticket(tenant)
        await admission.enter(mine, timeout_s)
        inside.append(mine)

    for step in steps:
        if step.startswith("enter"):
            tenant, timeout_s = "b" if "other" in step else "a", 0.0 if "over" in step else PATIENCE_S
            visits.append(asyncio.create_task(visit(tenant, timeout_s)))
        elif step == "cancel" and visits:
            visits[len(visits) // 2].cancel()
        elif step == "leave" and inside:
            admission.leave(inside.pop(), Work(1, 1))
        elif step == "turn":
            await asyncio.sleep(0)
        assert len(inside) <= places.under_way <= most
    for _ in visits:  # whoever is let in leaves, which lets in others
        for _ in range(4):
            await asyncio.sleep(0)
        while inside:
            admission.leave(inside.pop(), Work(1, 1))
    ends = await bounded(asyncio.gather(*visits, return_exceptions=True))
    assert all(isinstance(end, None | DeadlineExceeded | Overloaded | asyncio.CancelledError) for end in ends), ends
    assert (places.under_way, places.waiting) == (0, 0)


async def test_events_come_out_in_order_and_the_error_last() -> None:
    mailbox = Mailbox(lambda _: None)
    mailbox.put(committed(0))
    mailbox.put(committed(1))
    mailbox.fail(Unavailable("gone"))
    assert mailbox.answer_tokens == 2
    assert [(await mailbox.get()), (await mailbox.get())] == [committed(0), committed(1)]
    with pytest.raises(Unavailable):
        await mailbox.get()


async def test_a_client_that_reads_slowly_is_behind_until_it_has_caught_up() -> None:
    told = list[bool]()
    mailbox = Mailbox(told.append)
    for index in range(FULL + 2):  # the round under way may still end
        mailbox.put(committed(index))
    assert told == [True]
    read = [await mailbox.get() for _ in range(FULL + 1 - READ)]
    assert told == [True]
    read.append(await mailbox.get())
    assert told == [True, False]
    read += [await mailbox.get() for _ in range(READ)]
    assert read == [committed(index) for index in range(FULL + 2)]
