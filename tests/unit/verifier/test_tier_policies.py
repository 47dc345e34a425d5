"""The decisions around the cache tiers: which first uses are stored, what a prefill costs, and who gets room."""

import asyncio
from contextlib import nullcontext
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from paceline.verifier.ledger import SessionLedger
from paceline.verifier.tiers.engine_cache import Residence
from paceline.verifier.tiers.pricing import Pricing
from paceline.verifier.tiers.reuse import MIN_PROMPT_TOKENS, Reuse
from paceline.verifier.tiers.room import Room

from tests.support.waiting import bounded
from tests.unit.verifier.verifier_kit import opening


@pytest.mark.parametrize(("reused_of_five", "stays_allowed"), [(0, False), (1, False), (2, True)])
def test_first_uses_are_stored_while_a_quarter_of_them_get_a_second(reused_of_five, stays_allowed):
    """All prompts share a first token, which earns only once."""
    reuse, is_stored = Reuse(alignment=1, max_prefixes=10_000, allowance_tokens=100), []
    ledger = SessionLedger(opening(tokens=[1] * MIN_PROMPT_TOKENS))
    for number in range(200):
        chain = SimpleNamespace(ledger=ledger, end=11, hash_at=lambda end, number=number: (number * (end > 1), end))
        is_stored.append(reuse.record_new(chain, reuse.record_use(chain)))
        if number % 5 < reused_of_five:
            assert reuse.record_use(chain) == chain.end
    assert all(is_stored[:10])
    assert all(is_stored[-10:]) == stays_allowed
    assert any(is_stored[-10:]) == bool(reused_of_five)


def test_a_prefill_is_priced_at_its_context_length_without_the_decodes_beside_it():
    def true_s(start, end):
        return 25e-6 * (end - start) * (1 + (start + end) / 2 / 27_000)

    pricing = Pricing(lambda: 25e-6)
    assert pricing.prefill_s(60_000, 64_000) == pytest.approx(0.1)
    for _ in range(8):
        pricing.record_step([], 0.02, has_decodes=True)
        for start in range(0, 64_000, 2000):
            pricing.record_step([(start, start + 2000)], 0.02 + true_s(start, start + 2000), has_decodes=True)
    for span in ((0, 4000), (0, 64_000), (40_000, 60_000)):
        assert pricing.prefill_s(*span) == pytest.approx(true_s(*span), rel=0.2)
    assert pricing.prefill_s(100_000, 101_000) == pytest.approx(pricing.prefill_s(60_000, 61_000))


def test_a_copy_costs_its_bytes_and_on_a_busy_engine_a_step():
    pricing = Pricing(lambda: 1e-5)
    pricing.record_copy(1000, 1.0)  # says nothing about the rate
    pricing.record_copy(10**9, 0.03)
    pricing.record_step([], 0.01, has_decodes=True)
    assert [pricing.copy_s(10**8, is_busy=is_busy) for is_busy in (False, True)] == pytest.approx([0.003, 0.013])


def test_the_backlog_is_the_prefills_that_have_not_run():
    pricing = Pricing(lambda: 1e-3)
    for _ in range(2):
        pricing.record_prefill_start(500, 1500, now=10.0)
    assert [pricing.backlog_s(now) for now in (10.5, 13.0)] == pytest.approx([1.5, 0.0])
    pricing.record_step([], 0.01, has_decodes=True)
    assert pricing.backlog_s(10.5) == 0


@dataclass(eq=False)
class Waiting:
    name: str
    num_tokens: int
    num_in_use: int = 0

    @property
    def chain(self):
        return SimpleNamespace(tenant=self.name[0], ledger=SimpleNamespace(tokens=[0] * self.num_tokens))

    async def look_up(self):
        return Residence(0, 0, self.num_in_use)


def full_room():
    room = Room(SimpleNamespace(num_used_kv_tokens=0, waiting_for_room=nullcontext), capacity_tokens=100)
    running = Waiting("running", 100)
    assert room.try_admit(running, Residence(0, 0))
    return room, running


async def test_tenants_take_turns_by_tokens_and_each_keeps_its_order():
    (room, running), order = full_room(), []

    async def serve(session):
        assert not room.try_admit(session, Residence(0, 0))
        await room.wait(session)
        order.append(session.name)
        room.release(session)

    sessions = [*(Waiting(f"a{n}", 90) for n in range(3)), *(Waiting(f"b{n}", 40) for n in range(4))]
    tasks = [asyncio.create_task(serve(session)) for session in sessions]
    await asyncio.sleep(0)
    room.release(running)
    await bounded(asyncio.gather(*tasks))
    assert order == ["a0", "b0", "b1", "b2", "a1", "b3", "a2"]


async def test_a_cancelled_session_passes_on_its_turn_and_shared_pages_take_no_room():
    room, _ = full_room()
    first, second = (asyncio.create_task(room.wait(one)) for one in (Waiting("a", 50), Waiting("b", 50, 50)))
    await asyncio.sleep(0)
    assert not second.done()
    first.cancel()
    await bounded(second)
