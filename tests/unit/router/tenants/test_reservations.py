"""Requests that only other reservations block wait, within bounds, and are never told that the budget is spent."""

import asyncio
from types import SimpleNamespace

import pytest
from paceline.common.types.errors import Leaving, Overloaded
from paceline.common.types.requests import Budget
from paceline.router.tenants.budgets.file_store import SqliteCounters
from paceline.router.tenants.budgets.ledger import BudgetLedger
from paceline.router.tenants.reservations import LAPSE_S, Demand, Reservations

from tests.support.waiting import PATIENCE_S

EVERYTHING = {"tokens": 100, "responses": 1}


@pytest.fixture
async def routers(tmp_path):
    state = SimpleNamespace(now=1e9)
    state.ledgers = [BudgetLedger([SqliteCounters(tmp_path, PATIENCE_S)], lambda: state.now) for _ in range(2)]
    state.first, state.second = (Reservations(ledger, lambda: state.now) for ledger in state.ledgers)
    yield state
    for ledger in state.ledgers:
        await ledger.close()


def reserve(reservations, timeout_s=PATIENCE_S, max_waiting=1):
    budgets, demand = [Budget("tokens", "month", 100)], Demand(EVERYTHING, EVERYTHING)
    return asyncio.create_task(reservations.reserve("a", budgets, demand, timeout_s=timeout_s, max_waiting=max_waiting))


@pytest.mark.parametrize("name", ["first", "second"])
async def test_a_blocked_request_waits_or_may_retry_soon(routers, name):
    held, other = await reserve(routers.first), getattr(routers, name)
    waiting = reserve(other)
    for limits in ({"max_waiting": 0}, {"timeout_s": 0.01, "max_waiting": 2}):
        with pytest.raises(Overloaded, match=r"have reserved .* retry after 1 s"):
            await reserve(other, **limits)
    assert not waiting.done()
    routers.first.release(held)
    await routers.ledgers[0].sync("a")
    await waiting


async def test_a_reservation_outlasts_midnight_but_not_its_router(routers):
    held = await reserve(routers.first)
    routers.now += 86_400
    routers.first.spend(held, {"tokens": 1, "responses": 1})
    await routers.ledgers[0].sync("a")
    with pytest.raises(Overloaded, match="have reserved"):
        await reserve(routers.second, max_waiting=0)
    routers.now += LAPSE_S
    await reserve(routers.second, max_waiting=0)


async def test_cancelling_holds_nothing_and_closing_fails_those_that_wait(routers):
    cancelled = reserve(routers.first)
    await asyncio.sleep(0)
    cancelled.cancel()
    await reserve(routers.first)
    waiting = reserve(routers.first)
    with pytest.raises(Overloaded):
        await reserve(routers.first)
    routers.first.close(Leaving("closing"))
    with pytest.raises(Leaving):
        await waiting
