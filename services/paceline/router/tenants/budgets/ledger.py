"""Counts and enforces tenant budgets. Requests of tenants without a budget do not touch the stores.

A request reads the shared counters before it starts, and writes them before its last event. So a budget is exceeded
only by the requests that were running when it ran out. While no store is available, a router counts alone.
"""

from __future__ import annotations

import asyncio
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from functools import lru_cache

from paceline.router.tenants.budgets.stores import Account, Counters, CounterStore
from paceline.types.errors import BudgetExceeded
from paceline.types.facts import RequestFact
from paceline.types.requests import Budget

FLUSH_INTERVAL_S = 1.0  # bounds the usage that a crash loses
REFRESH_EVERY = 60  # flushes; idle tenants are then exchanged too, which restores a store that lost them
CLOSE_TIMEOUT_S = 3.0
_DAY_S = 86_400
_ADJECTIVES = {"day": "daily", "month": "monthly"}


def current_periods(now: float) -> Mapping[str, tuple[str, float]]:
    """Return the name and the end of the UTC day and month."""
    return _periods_of_day(now - now % _DAY_S)


@lru_cache(maxsize=1)  # needed for every round of a tenant with a budget
def _periods_of_day(midnight: float) -> Mapping[str, tuple[str, float]]:
    day = datetime.fromtimestamp(midnight, UTC)
    next_month = (day.replace(day=28) + timedelta(days=4)).replace(day=1)
    return {
        "day": (f"{day:%Y-%m-%d}", (day + timedelta(days=1)).timestamp()),
        "month": (f"{day:%Y-%m}", next_month.timestamp()),
    }


class BudgetLedger:
    """Belongs to one event loop. ``clock`` returns Unix time."""

    def __init__(self, stores: Sequence[CounterStore], clock: Callable[[], float] = time.time) -> None:
        self._stores = stores
        self._clock = clock
        self._id = uuid.uuid4().hex[:12]
        self._counters: defaultdict[Account, dict[str, int]] = defaultdict(dict)  # of all routers
        self._unsaved: set[str] = set()  # tenants
        self._flusher: asyncio.Task[None] | None = None
        self._closed = False
        self.unavailable_stores: set[str] = set()  # those whose last exchange failed

    async def check(self, tenant: str, budgets: Sequence[Budget]) -> None:
        """Raise BudgetExceeded if one of the budgets is used up."""
        if budgets:
            self.raise_if_spent(tenant, budgets)  # usage only grows, so a refusal needs no I/O
            await self.sync(tenant)
            self.raise_if_spent(tenant, budgets)

    def remaining(self, tenant: str, budget: Budget) -> int:
        """Return what is left of a budget, as far as this router knows. It is negative after an excess."""
        period, _ = current_periods(self._clock())[budget.period]
        counters = self._counters[Account(tenant, period)]
        return budget.limit - sum(value for name, value in counters.items() if name.startswith(budget.unit))

    def raise_if_spent(self, tenant: str, budgets: Sequence[Budget]) -> None:
        """Raise BudgetExceeded, without I/O. Of several spent budgets, it names the one that resets last."""
        if spent := [budget for budget in budgets if self.remaining(tenant, budget) <= 0]:
            now = self._clock()
            ends = {period: end for period, (_, end) in current_periods(now).items()}
            budget = max(spent, key=lambda budget: ends[budget.period])
            message = f"this tenant has used its {_ADJECTIVES[budget.period]} budget of {budget.limit} {budget.unit}"
            raise BudgetExceeded(message, resets_at=ends[budget.period], now=now)

    def charge_round(self, fact: RequestFact, num_tokens: int) -> None:
        """The prompt is charged with the first token, so that a request that fails before it is free."""
        request, is_first = fact.request, num_tokens > 0 and not fact.delivered_tokens
        prompt_tokens = fact.prompt_tokens if is_first and request.bills_prompt else 0
        output_tokens = num_tokens if request.bills_output else 0
        self.charge(request.tenant, tokens=prompt_tokens + output_tokens, responses=int(is_first))

    def charge(self, tenant: str, *, tokens: int, responses: int) -> None:
        for account in self._accounts(tenant):
            counters = self._counters[account]
            for name, amount in ((f"tokens {self._id}", tokens), (f"responses {self._id}", responses)):
                counters[name] = counters.get(name, 0) + amount
        self._unsaved.add(tenant)

    async def sync(self, tenant: str) -> None:
        """Save this router's usage of the tenant, and read that of the others."""
        if self._closed:
            return
        self._flusher = self._flusher or asyncio.create_task(self._flush_periodically())
        accounts = self._accounts(tenant)
        # Only what is known to be saved is marked so, because the caller can be cancelled.
        own = self._own_counters(accounts) if tenant in self._unsaved else {account: {} for account in accounts}
        stored = await asyncio.gather(*(self._exchange(store, own) for store in self._stores))
        if own == self._own_counters(accounts) and None not in stored:
            self._unsaved.discard(tenant)
        for store, held in zip(self._stores, stored, strict=True):
            if held is not None and (missing := self._missing_from(held)):
                await self._exchange(store, missing)

    async def close(self) -> None:
        if self._flusher is not None:
            self._flusher.cancel()
            await asyncio.gather(self._flusher, return_exceptions=True)
            flush = asyncio.create_task(self._flush(self._unsaved))
            await asyncio.wait([flush], timeout=CLOSE_TIMEOUT_S)
            flush.cancel()
        self._closed = True
        for store in self._stores:
            await store.close()

    def _accounts(self, tenant: str) -> list[Account]:
        return [Account(tenant, period) for period, _ in current_periods(self._clock()).values()]

    def _own_counters(self, accounts: Sequence[Account]) -> Counters:
        return {
            account: {name: value for name, value in self._counters[account].items() if name.endswith(self._id)}
            for account in accounts
        }

    def _missing_from(self, held: Counters) -> Counters:
        """Return the counters that are known here, and that a store lacks or has a lower value of."""
        missing = {
            account: {name: value for name, value in self._counters[account].items() if value > values.get(name, 0)}
            for account, values in held.items()
        }
        return {account: values for account, values in missing.items() if values}

    async def _exchange(self, store: CounterStore, counters: Counters) -> Counters | None:
        held = await store.exchange(counters, self._clock())
        if held is None:
            self.unavailable_stores.add(store.name)
            return None
        self.unavailable_stores.discard(store.name)
        for account, values in held.items():
            known = self._counters[account]
            known.update({name: value for name, value in values.items() if value > known.get(name, 0)})
        return held

    async def _flush(self, tenants: set[str]) -> None:
        for tenant in list(tenants):
            await self.sync(tenant)

    async def _flush_periodically(self) -> None:
        while True:
            for _ in range(REFRESH_EVERY):
                await asyncio.sleep(FLUSH_INTERVAL_S)
                await self._flush(self._unsaved)
            periods = {period for period, _ in current_periods(self._clock()).values()}
            for account in [account for account in self._counters if account.period not in periods]:
                del self._counters[account]
            await self._flush({account.tenant for account in self._counters})
