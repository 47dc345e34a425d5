"""Two routers grant no more than one would, however their exchanges with a store interleave."""

import asyncio
import random
from collections import Counter, defaultdict

import pytest
from paceline.common.types.errors import Overloaded
from paceline.common.types.requests import Budget
from paceline.router.tenants.budgets.ledger import BudgetLedger
from paceline.router.tenants.reservations import Demand, Reservations

COST = {"tokens": 7, "responses": 1}


async def pause(turns):
    for _ in range(turns):
        await asyncio.sleep(0)


class DelayedStore:
    name = "delayed"

    def __init__(self, stored, rng):
        self._stored, self._rng, self._queue = stored, rng, asyncio.Lock()

    async def exchange(self, counters, now):
        async with self._queue:
            await pause(self._rng.choice((0, 0, 1, 3, 40)))
            for account, values in counters.items():
                self._stored[account] |= Counter(values)
            return {account: dict(self._stored[account]) for account in counters}


async def num_granted(period, seed):
    rng, stored, budget = random.Random(seed), defaultdict(Counter), Budget(unit="tokens", period=period, limit=50)

    async def request(ledger, reservations):
        await pause(rng.randrange(10))
        try:
            reservation = await reservations.reserve("acme", [budget], Demand(COST, COST), timeout_s=1, max_waiting=0)
        except Overloaded:
            return 0
        await pause(rng.randrange(40))
        reservations.spend(reservation, COST)
        reservations.release(reservation)
        await ledger.sync("acme")
        return 1

    ledgers = [BudgetLedger([DelayedStore(stored, rng)], lambda: 1e9) for _ in range(2)]
    routers = [(ledger, Reservations(ledger, lambda: 1e9)) for ledger in ledgers]
    return sum(await asyncio.gather(*(request(*router) for router in routers * 8)))


@pytest.mark.parametrize("period", ["day", "month"])
async def test_a_budget_is_exceeded_by_less_than_one_request(period):
    assert max([await num_granted(period, seed) for seed in range(100)]) == 8
