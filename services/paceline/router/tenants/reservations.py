"""Reserves the most that a request can use, so that a budget is exceeded by at most one choice.

A request is granted if some budget would remain after all running requests and all of its own choices but the largest.
A router publishes a reservation before it reads those of the others, so two cannot both take the same remainder. What
it holds is the difference of two counters that only grow, and lapses when its heartbeat stops.
"""

import asyncio
import itertools
import random
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from paceline.common.types.errors import BudgetExceeded, Overloaded, PacelineError
from paceline.common.types.requests import Budget
from paceline.router.tenants.budgets.ledger import BudgetLedger, current_periods

LAPSE_S = 10.0  # after a router's last heartbeat; it also has to cover the skew between clocks
MAX_WAIT_S = 60.0
POLL_INTERVAL_S = 0.1  # while requests wait for the reservations of other routers
RETRY_AFTER_S = 1.0

Amounts = Mapping[str, int]  # by a budget's unit


@dataclass(frozen=True, slots=True)
class Demand:
    total: Amounts  # the most that the request can be charged
    largest_choice: Amounts  # including what its earlier streams were charged
    continues: bool = False  # it resumes a response that was granted before


@dataclass(slots=True, eq=False)
class Reservation:
    tenant: str
    held: dict[str, int]


@dataclass(slots=True)
class _Tenant:
    reservations: dict[Reservation, None] = field(default_factory=dict)  # oldest first
    counters: Counter[str] = field(default_factory=Counter)  # as published
    changed: asyncio.Event = field(default_factory=asyncio.Event)
    num_waiting: int = 0
    poller: asyncio.Task[None] | None = None

    def wake(self) -> None:
        self.changed.set()
        self.changed.clear()


class Reservations:
    """Belongs to one event loop. ``clock`` returns Unix time."""

    def __init__(self, ledger: BudgetLedger, clock: Callable[[], float] = time.time) -> None:
        self._ledger = ledger
        self._clock = clock
        self._tenants: defaultdict[str, _Tenant] = defaultdict(_Tenant)
        self._refusal: PacelineError | None = None

    async def reserve(
        self, tenant: str, budgets: Sequence[Budget], demand: Demand, *, timeout_s: float, max_waiting: int
    ) -> Reservation:
        """Reserve the demand, waiting while only other reservations are in its way. The caller must ``release`` it.

        Raises:
            BudgetExceeded: it would not fit even if nothing else were running.
            Overloaded: it has waited too long, or too many others are waiting.
        """
        budgets = [budget for budget in budgets if demand.total[budget.unit]]
        state = self._tenants[tenant]
        deadline = asyncio.get_running_loop().time() + min(timeout_s, MAX_WAIT_S)
        if demand.continues or not self._fits(tenant, budgets, demand, state.counters):
            await self._ledger.sync(tenant)  # what is known of the other routers may be out of date
        while (reservation := await self._try_reserve(tenant, budgets, demand)) is None:
            if state.num_waiting >= max_waiting or not await self._wait(tenant, deadline):
                message = "this tenant's running requests have reserved the rest of its budget"
                raise Overloaded(f"{message} (a lower max_tokens reserves less)", retry_after_s=RETRY_AFTER_S)
        return reservation

    def spend(self, reservation: Reservation, amounts: Amounts) -> None:
        """Turn a part of the reservation into a charge, and renew the heartbeat."""
        self._ledger.charge(reservation.tenant, tokens=amounts["tokens"], responses=amounts["responses"])
        self._reduce(reservation, amounts)

    def shrink(self, reservation: Reservation, amounts: Amounts) -> None:
        self._reduce(reservation, amounts)
        self._tenants[reservation.tenant].wake()

    def release(self, reservation: Reservation) -> None:
        del self._tenants[reservation.tenant].reservations[reservation]
        self.shrink(reservation, dict(reservation.held))

    def close(self, error: PacelineError) -> None:
        """Fail waiting and later requests with the error."""
        self._refusal = error
        for state in self._tenants.values():
            state.wake()

    async def _try_reserve(self, tenant: str, budgets: Sequence[Budget], demand: Demand) -> Reservation | None:
        state = self._tenants[tenant]
        if not self._fits(tenant, budgets, demand, state.counters):
            return None
        reservation = Reservation(tenant, dict(demand.total))
        state.reservations[reservation] = None
        self._publish(tenant, "reserved", demand.total)
        try:
            await (self._ledger.sync(tenant) if demand.continues else self._ledger.check(tenant, budgets))
            # This router's later reservations have allowed for this one.
            earlier = list(itertools.takewhile(lambda other: other is not reservation, state.reservations))
            own = {f"reserved_{unit}": sum(other.held[unit] for other in earlier) for unit in demand.total}
            granted = self._fits(tenant, budgets, demand, own)
        except BaseException as error:
            self.release(reservation)
            if isinstance(error, BudgetExceeded):
                await self._ledger.sync(tenant)
            raise
        if not granted:
            self.release(reservation)
            await self._ledger.sync(tenant)  # or it would hold up the other routers until the next flush
            return None
        for budget in budgets:
            if self._unreserved(tenant, budget, own) <= demand.total[budget.unit]:
                self._ledger.publish(tenant, {f"overdraft_{budget.unit}": demand.largest_choice[budget.unit]})
        return reservation

    def _fits(self, tenant: str, budgets: Sequence[Budget], demand: Demand, own: Mapping[str, int]) -> bool:
        """``own`` are the counters of this router. Raises an error if waiting cannot help."""
        if self._refusal is not None:
            raise self._refusal
        fits = True
        for budget in budgets:
            needed = demand.total[budget.unit] - self._allowed_excess(tenant, budget.unit, demand)
            if needed >= self._ledger.remaining(tenant, budget):
                self._ledger.raise_if_spent(tenant, budgets)
                raise self._too_large(tenant, budget, demand)
            fits &= needed < self._unreserved(tenant, budget, own)
        return fits

    def _allowed_excess(self, tenant: str, unit: str, demand: Demand) -> int:
        """Responses that were granted together must fit again in any order, whichever of them crossed the budget."""
        if not demand.continues:
            return demand.largest_choice[unit]
        overdrafts = (counters.get(f"overdraft_{unit}", 0) for counters in self._ledger.published(tenant).values())
        return max((demand.largest_choice[unit], *overdrafts))

    def _unreserved(self, tenant: str, budget: Budget, own: Mapping[str, int]) -> int:
        lapsed_at = self._clock() - LAPSE_S
        others = (
            counters
            for router, counters in self._ledger.published(tenant).items()
            if router != self._ledger.id and counters.get("heartbeat", 0) > lapsed_at
        )
        reserved, released = f"reserved_{budget.unit}", f"released_{budget.unit}"
        held = sum(max(0, counters.get(reserved, 0) - counters.get(released, 0)) for counters in (own, *others))
        return self._ledger.remaining(tenant, budget) - held

    def _too_large(self, tenant: str, budget: Budget, demand: Demand) -> BudgetExceeded:
        now = self._clock()
        remedy = "fewer choices or a lower max_tokens" if budget.unit == "tokens" else "fewer choices"
        message = (
            f"this request may use {demand.total[budget.unit]} {budget.unit}; ask for {remedy}, because this tenant "
            f"has {self._ledger.remaining(tenant, budget)} left of its budget of {budget.limit} per {budget.period}"
        )
        return BudgetExceeded(message, resets_at=current_periods(now)[budget.period][1], now=now)

    def _reduce(self, reservation: Reservation, amounts: Amounts) -> None:
        freed = {unit: min(amount, reservation.held[unit]) for unit, amount in amounts.items()}
        for unit, amount in freed.items():
            reservation.held[unit] -= amount
        self._publish(reservation.tenant, "released", freed)

    def _publish(self, tenant: str, kind: str, added: Amounts) -> None:
        counters = self._tenants[tenant].counters
        for unit, amount in added.items():
            counters[f"{kind}_{unit}"] += amount
        counters["heartbeat"] = int(self._clock())
        self._ledger.publish(tenant, counters)

    async def _wait(self, tenant: str, deadline: float) -> bool:
        """Wait until reservations may have changed, or return False at the deadline."""
        state = self._tenants[tenant]
        state.num_waiting += 1
        if state.poller is None:
            state.poller = asyncio.create_task(self._poll(tenant))
        try:
            async with asyncio.timeout_at(deadline):
                await state.changed.wait()
        except TimeoutError:
            return False
        finally:
            state.num_waiting -= 1
            if not state.num_waiting:
                state.poller.cancel()
                state.poller = None
        return True

    async def _poll(self, tenant: str) -> None:
        while True:
            # The jitter separates routers that have withdrawn their reservations for each other.
            await asyncio.sleep(POLL_INTERVAL_S * random.uniform(0.5, 1.5))  # noqa: S311
            await self._ledger.sync(tenant)
            self._tenants[tenant].wake()
