"""Counts and enforces tenant budgets. Requests of tenants without a budget do not touch the stores.

A request reads the shared counters before it starts, and writes them before its last event. While no store is
available, a router counts alone.
"""

import asyncio
import time
import uuid
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import lru_cache

from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types.errors import BudgetExceeded, Unavailable
from paceline.common.types.requests import Budget
from paceline.router.tenants.budgets.stores import Account, Counters, CounterStore

FLUSH_INTERVAL_S = 1.0  # bounds the usage that a crash loses
REFRESH_INTERVAL_S = 60.0
BATCH_TENANTS = 32  # in one exchange, which requests may have to wait for
CLOSE_TIMEOUT_S = 3.0
_DAY_S = 86_400
_ADJECTIVES = {"day": "daily", "month": "monthly"}


def current_periods(now: float) -> Mapping[str, tuple[str, float]]:
    """Return the name and the end of the UTC day and month."""
    return _periods_of_day(now - now % _DAY_S)


@lru_cache(maxsize=1)  # needed several times for every request of a tenant with a budget
def _periods_of_day(midnight: float) -> Mapping[str, tuple[str, float]]:
    day = datetime.fromtimestamp(midnight, UTC)
    next_month = (day.replace(day=28) + timedelta(days=4)).replace(day=1)
    return {
        "day": (f"{day:%Y-%m-%d}", (day + timedelta(days=1)).timestamp()),
        "month": (f"{day:%Y-%m}", next_month.timestamp()),
    }


class BudgetLedger:
    """Belongs to one event loop.

    Args:
        clock: returns Unix time.
        tenants: returns those with a budget. Their usage is held even while they are idle, to restore a store from.
        required_store: the name of a store without which requests are refused.
        shared_store: the name of a store with other routers' usage. A tenant is refused until that has been read once.
    """

    def __init__(
        self,
        stores: Sequence[CounterStore],
        clock: Callable[[], float] = time.time,
        *,
        tenants: Callable[[], Collection[str]] = tuple,
        required_store: str = "",
        shared_store: str = "",
    ) -> None:
        self._stores = stores
        self._tenants = tenants
        self._required_store = required_store
        self._shared_store = shared_store
        self._loaded: set[str] = set()  # tenants whose usage has been read from the shared store
        self._clock = clock
        self.id = uuid.uuid4().hex[:12]
        self._counters: defaultdict[Account, dict[str, int]] = defaultdict(dict)  # of all routers
        self._unsaved: set[str] = set()  # tenants
        self._tasks: list[asyncio.Task[None]] = []
        self._closed = False
        self.unavailable_stores: set[str] = set()  # those whose last exchange failed

    def start(self) -> None:
        self._tasks = [asyncio.create_task(loop) for loop in (self._flush_periodically(), self._refresh_periodically())]

    async def check(self, tenant: str, budgets: Sequence[Budget]) -> None:
        """Raise BudgetExceeded if one of the budgets is used up, or Unavailable if the usage cannot be checked."""
        if budgets:
            self.raise_if_spent(tenant, budgets)  # usage only grows, so a refusal needs no I/O
            failed = await self.sync(tenant)
            self.raise_if_spent(tenant, budgets)
            if self._required_store in failed or (self._shared_store in failed and tenant not in self._loaded):
                raise Unavailable("this tenant's budget cannot be checked, because its store is unavailable")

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

    def publish(self, tenant: str, values: Mapping[str, int]) -> None:
        """Raise other counters of this router, by kind. They are exchanged with the usage, and last for the day."""
        counters = self._today(tenant)
        for kind, value in values.items():
            name = f"{kind} {self.id}"
            counters[name] = max(value, counters.get(name, 0))
        self._unsaved.add(tenant)

    def published(self, tenant: str) -> dict[str, dict[str, int]]:
        """Return the day's counters by router id and kind."""
        by_router: dict[str, dict[str, int]] = {}
        for name, value in self._today(tenant).items():
            kind, _, router = name.rpartition(" ")
            by_router.setdefault(router, {})[kind] = value
        return by_router

    def charge(self, tenant: str, *, tokens: int, responses: int) -> None:
        for account in self._accounts(tenant):
            counters = self._counters[account]
            for name, amount in ((f"tokens {self.id}", tokens), (f"responses {self.id}", responses)):
                counters[name] = counters.get(name, 0) + amount
        self._unsaved.add(tenant)

    async def sync(self, *tenants: str) -> set[str]:
        """Save this router's usage of the tenants, and read that of the others. Return the names of failed stores."""
        if self._closed:
            return set()
        unsaved = {tenant: self._own_counters(tenant) for tenant in tenants if tenant in self._unsaved}
        own = {
            account: unsaved.get(tenant, {}).get(account, {})
            for tenant in tenants
            for account in self._accounts(tenant)
        }
        stored = await asyncio.gather(*(self._exchange(store, own) for store in self._stores))
        if None not in stored:  # only what is known to be saved is marked so, because the caller can be cancelled
            self._unsaved -= {tenant for tenant, sent in unsaved.items() if sent == self._own_counters(tenant)}
        failed = set()
        for store, held in zip(self._stores, stored, strict=True):
            if held is not None and store.name == self._shared_store:
                self._loaded.update(tenants)
            if held is None or ((missing := self._missing_from(held)) and await self._exchange(store, missing) is None):
                failed.add(store.name)
        self.unavailable_stores = failed
        return failed

    async def refresh(self) -> None:
        """Exchange every tenant's usage, which restores what a store has lost. Unsaved usage goes first."""
        periods = {period for period, _ in current_periods(self._clock()).values()}
        for account in [account for account in self._counters if account.period not in periods]:
            del self._counters[account]
        known = {*self._tenants(), *(account.tenant for account in self._counters)}
        await self._sync_in_batches([*self._unsaved, *(known - self._unsaved)])

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)
        if self._counters:  # this router may hold the last copy of them
            with suppress(TimeoutError):
                async with asyncio.timeout(CLOSE_TIMEOUT_S):
                    await self.refresh()
        self._closed = True
        for store in self._stores:
            await store.close()

    def _today(self, tenant: str) -> dict[str, int]:
        return self._counters[Account(tenant, current_periods(self._clock())["day"][0])]

    def _accounts(self, tenant: str) -> list[Account]:
        return [Account(tenant, period) for period, _ in current_periods(self._clock()).values()]

    def _own_counters(self, tenant: str) -> Counters:
        return {
            account: {name: value for name, value in self._counters[account].items() if name.endswith(self.id)}
            for account in self._accounts(tenant)
        }

    def _missing_from(self, held: Counters) -> Counters:
        """Return the counters that are known here, and that a store lacks or has a lower value of.

        If there are any, every account is named and so read again. The day's alone would show that a reservation has
        ended, without the month's charge that replaced it.
        """
        missing = {
            account: {name: value for name, value in self._counters[account].items() if value > values.get(name, 0)}
            for account, values in held.items()
        }
        return missing if any(missing.values()) else {}

    async def _exchange(self, store: CounterStore, counters: Counters) -> Counters | None:
        held = await store.exchange(counters, self._clock())
        for account, values in (held or {}).items():
            known = self._counters[account]
            known.update({name: value for name, value in values.items() if value > known.get(name, 0)})
        return held

    async def _sync_in_batches(self, tenants: Sequence[str]) -> None:
        for start in range(0, len(tenants), BATCH_TENANTS):
            await self.sync(*tenants[start : start + BATCH_TENANTS])

    async def _flush_periodically(self) -> None:
        while True:
            await asyncio.sleep(FLUSH_INTERVAL_S)
            await self._sync_in_batches(list(self._unsaved))

    async def _refresh_periodically(self) -> None:
        while True:
            await self.refresh()
            await asyncio.sleep(REFRESH_INTERVAL_S)
