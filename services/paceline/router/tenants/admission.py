"""Admission control: shares the router's concurrency slots fairly between tenants.

    arrival ─┬▶ WAITING ── a slot is free and the tenant is next ──▶ RUNNING ── released ──▶ FINISHED
             │     └ cancelled, or past its deadline ──────────────────────────────────────▶ FINISHED
             └ the tenant's queue is full ─────────────────────────────────────────────────▶ REJECTED

**Order.** Start-time fair queueing (Goyal, Vin, Cheng, SIGCOMM 1996) over tokens, as in the virtual token counter
(Sheng et al., arXiv 2401.00588). A tenant's start tag is its work so far divided by its weight. The smallest tag gets
the next slot and becomes the virtual time. A tenant that starts waiting has its tag raised to the virtual time, so
idling earns no credit, and a tenant below its share gets the next free slot.

**Cost.** A request's cost is known only when it ends. Until then its tenant is charged the estimated prompt length plus
its average output length, capped at ``max_tokens``. The charge is corrected later, so ``max_tokens`` cannot be gamed.

**Short requests** have a few reserved slots, so that they do not wait for long outputs. They are charged like any
other, and a tenant that gets too far ahead through them waits again.

**Queueing.** A request is queued or rejected on arrival, and never evicted. Queue capacity is shared by weight too. A
lone tenant may fill the queue; later tenants still get their share, so the queue can briefly reach twice its size.
The later choices of a large batch take the places of its finished ones, and are never rejected.

**With latency targets**, a tenant's requests that can still be in time go first, and the others are refused after the
queue timeout. A request that finds no slot takes that of a late one which is being held for a verifier.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from enum import Enum, auto

from paceline.placement.start import LatencyTargets
from paceline.router.rounds.counters import TenantState
from paceline.text.encoding import RequestTexts
from paceline.types.errors import DeadlineExceeded, Overloaded
from paceline.types.moving_average import Ema
from paceline.types.requests import Quota, Request

CHARACTERS_PER_TOKEN = 4  # typical of English; the final charge uses the true count
SHORT_REQUEST_TOKENS = 128  # limit on the prompt plus the maximum output
RESERVED_SLOT_INTERVAL = 32  # one slot in this many is reserved for short requests
MAX_LEAD_TOKENS = 4096  # how far short requests may put a tenant ahead of the others
RETRY_MIN_S = 0.1
RETRY_MAX_S = 60.0
INITIAL_OUTPUT_TOKENS = 100  # this and the duration are assumed until a request has finished
INITIAL_DURATION_S = 1.0


class TicketState(Enum):
    WAITING = auto()
    RUNNING = auto()
    REJECTED = auto()
    FINISHED = auto()


@dataclass(frozen=True, slots=True)
class Work:
    prompt_tokens: int = 0
    output_tokens: int = 0

    @property
    def tokens(self) -> int:
        """The total, at least 1: if failing requests were free, they could occupy slots for ever."""
        return max(1, self.prompt_tokens + self.output_tokens)


def estimate_max_work(request: Request, texts: RequestTexts, max_tokens: int) -> Work:
    """Estimate a request's maximum work before tokenisation. ``max_tokens`` is the output's default and limit."""
    token_ids: Sequence[int] = request.resume.prompt_tokens if request.resume else request.tokens or ()
    requested = request.sampling.max_tokens  # a value out of range is rejected later
    output_tokens = max_tokens if requested is None else min(max(requested, 1), max_tokens)
    prompt_chars = texts.characters - len(texts.prediction)
    return Work(len(token_ids) + prompt_chars // CHARACTERS_PER_TOKEN, output_tokens)


@dataclass(slots=True, eq=False)
class Ticket:
    """The claim of one request, or one of its choices, on a slot. ``ConcurrencySlots`` sets ``state`` onwards."""

    tenant: str
    quota: Quota
    max_work: Work
    has_begun: bool = False  # another choice of its request has output, which a rejection would waste
    state: TicketState = TicketState.WAITING
    rejection: Overloaded | None = None
    charged_tokens: float = 0.0
    arrived_at: float = 0.0
    admitted_at: float = 0.0

    @property
    def is_short(self) -> bool:
        return self.max_work.tokens <= SHORT_REQUEST_TOKENS


@dataclass(slots=True)
class _Averages:
    output_tokens: Ema = field(default_factory=Ema)
    duration_s: Ema = field(default_factory=Ema)


@dataclass(slots=True, eq=False)
class _Tenant:
    quota: Quota
    start_tag: float = 0.0  # in virtual time: tokens divided by weight
    num_running: int = 0
    waiting: dict[Ticket, None] = field(default_factory=dict)  # oldest first
    averages: _Averages = field(default_factory=_Averages)
    num_rejected: int = 0

    @property
    def at_limit(self) -> bool:
        return self.quota.max_sessions is not None and self.num_running >= self.quota.max_sessions


class ConcurrencySlots:
    """The admission policy, without I/O or a clock. Each decision scans the tenants that have requests.

    ``max_waiting`` bounds one tenant's queue. All tenants together may queue twice as many requests.
    """

    def __init__(self, max_running: int, max_waiting: int, targets: LatencyTargets | None = None) -> None:
        self.targets = targets
        self.num_running = self.num_waiting = self._num_long_running = 0
        self._max_running = max_running
        self._max_waiting = max_waiting
        self._max_long_running = max_running - max_running // RESERVED_SLOT_INTERVAL
        self._virtual_time = 0.0
        self._tenants: dict[str, _Tenant] = {}  # bounded by the tenants that the keys file has ever named
        self._active: dict[str, _Tenant] = {}  # those with running or waiting requests
        self._averages = _Averages()  # over all tenants, for one without history

    def arrive(self, ticket: Ticket, now: float) -> list[Ticket]:
        """Add a request and return the tickets admitted, which include others if the tenant's quota has grown."""
        tenant = self._active[ticket.tenant] = self._tenants.setdefault(ticket.tenant, _Tenant(ticket.quota))
        tenant.quota = ticket.quota  # the keys file may have changed
        if not tenant.waiting:
            self._drop_idle_credit(tenant)
        ticket.arrived_at = now
        tenant.waiting[ticket] = None
        self.num_waiting += 1
        admitted = self._fill_slots(now)
        if ticket.state is TicketState.WAITING and not (ticket.has_begun or self._queue_fits(tenant)):
            retry_after_s = self._retry_after_s(tenant)
            self._set_state(ticket, TicketState.REJECTED)
            tenant.num_rejected += 1
            ticket.rejection = Overloaded(
                f"the queue is full (tenant {ticket.tenant}: {tenant.num_running} running, "
                f"{len(tenant.waiting)} waiting)",
                retry_after_s=retry_after_s,
            )
        return admitted

    def release(self, ticket: Ticket, actual: Work, now: float) -> list[Ticket]:
        """Remove a request in any state, correct its charge to ``actual``, and return the tickets admitted."""
        if ticket.state is TicketState.RUNNING:
            tenant = self._tenants[ticket.tenant]
            if tenant.at_limit:
                self._drop_idle_credit(tenant)
            tenant.start_tag += (actual.tokens - ticket.charged_tokens) / ticket.quota.weight
            if actual.output_tokens:
                for averages in (tenant.averages, self._averages):
                    averages.output_tokens.add(actual.output_tokens)
                    averages.duration_s.add(now - ticket.admitted_at)
        if ticket.state in (TicketState.WAITING, TicketState.RUNNING):
            self._set_state(ticket, TicketState.FINISHED)
        return self._fill_slots(now)

    def num_requests(self, name: str) -> int:
        tenant = self._active.get(name)
        return 0 if tenant is None else tenant.num_running + len(tenant.waiting)

    def is_at_limit(self, name: str) -> bool:
        return self._tenants[name].at_limit

    def busiest_tenants(self, count: int, held: Mapping[str, int] | None = None) -> tuple[TenantState, ...]:
        """``held`` counts each tenant's requests that have a slot but still wait for a verifier."""
        busiest = heapq.nlargest(count, self._active.items(), lambda item: item[1].num_running + len(item[1].waiting))
        states = []
        for name, tenant in busiest:
            num_held = held.get(name, 0) if held else 0
            num_running = tenant.num_running - num_held
            num_waiting = len(tenant.waiting) + num_held
            states.append(TenantState(name, tenant.quota.weight, num_running, num_waiting, tenant.num_rejected))
        return tuple(states)

    def _drop_idle_credit(self, tenant: _Tenant) -> None:
        tenant.start_tag = max(tenant.start_tag, self._virtual_time)

    def _fill_slots(self, now: float) -> list[Ticket]:
        admitted = []
        while (ticket := self._next_ticket(now)) is not None:
            tenant = self._tenants[ticket.tenant]
            mean_output = tenant.averages.output_tokens.get(self._averages.output_tokens.get(INITIAL_OUTPUT_TOKENS))
            ticket.admitted_at = now
            ticket.charged_tokens = ticket.max_work.prompt_tokens + min(mean_output, ticket.max_work.output_tokens)
            tenant.start_tag += ticket.charged_tokens / ticket.quota.weight
            self._set_state(ticket, TicketState.RUNNING)
            admitted.append(ticket)
        return admitted

    def _next_ticket(self, now: float) -> Ticket | None:
        if self.num_running >= self._max_running:
            return None
        competing = [tenant for tenant in self._active.values() if tenant.waiting and not tenant.at_limit]
        if not competing:
            return None
        competing.sort(key=lambda tenant: tenant.start_tag)
        min_tag = competing[0].start_tag
        self._virtual_time = max(self._virtual_time, min_tag)
        if self._num_long_running < self._max_long_running:
            return self._first_in_line(competing[0], now)
        near = (tenant for tenant in competing if (tenant.start_tag - min_tag) * tenant.quota.weight <= MAX_LEAD_TOKENS)
        return next((ticket for tenant in near for ticket in tenant.waiting if ticket.is_short), None)

    def _first_in_line(self, tenant: _Tenant, now: float) -> Ticket:
        oldest = next(iter(tenant.waiting))
        if self.targets is None:
            return oldest
        timely_since = now - self.targets.ttft_s / 2  # the other half is left for the prefill
        return next(
            (ticket for ticket in tenant.waiting if ticket.has_begun or ticket.arrived_at >= timely_since), oldest
        )

    def _share(self, tenant: _Tenant) -> float:
        return tenant.quota.weight / sum(active.quota.weight for active in self._active.values())

    def _queue_fits(self, tenant: _Tenant) -> bool:
        limit = math.ceil(self._max_waiting * self._share(tenant))
        if tenant.quota.max_waiting is not None:
            limit = min(limit, tenant.quota.max_waiting)
        return len(tenant.waiting) <= limit and self.num_waiting <= 2 * self._max_waiting

    def _retry_after_s(self, tenant: _Tenant) -> float:
        """Estimate when half of the tenant's queue will have been admitted, given the slots it holds or is due."""
        fair_slots = min(self._max_running * self._share(tenant), tenant.quota.max_sessions or math.inf)
        duration_s = tenant.averages.duration_s.get(self._averages.duration_s.get(INITIAL_DURATION_S))
        wait_s = duration_s * len(tenant.waiting) / 2 / max(tenant.num_running, fair_slots)
        return round(min(RETRY_MAX_S, max(RETRY_MIN_S, wait_s)), 3)

    def _set_state(self, ticket: Ticket, state: TicketState) -> None:
        tenant = self._tenants[ticket.tenant]
        if ticket.state is TicketState.WAITING:
            del tenant.waiting[ticket]
            self.num_waiting -= 1
        change = (state is TicketState.RUNNING) - (ticket.state is TicketState.RUNNING)
        ticket.state = state
        tenant.num_running += change
        self.num_running += change
        self._num_long_running += 0 if ticket.is_short else change
        if not tenant.waiting and not tenant.num_running:
            del self._active[ticket.tenant]


class Admission:
    """Lets requests await a slot. Nothing else may modify ``slots``.

    ``refuse_late`` ends a late request that has a slot, of the given tenant or of any, if there is one.
    """

    def __init__(
        self,
        slots: ConcurrencySlots,
        clock: Callable[[], float],
        refuse_late: Callable[[str | None], None] = lambda _: None,
    ) -> None:
        self._refuse_late = refuse_late
        self._slots = slots
        self._clock = clock
        self._waiters: dict[Ticket, asyncio.Future[None]] = {}

    async def acquire(self, ticket: Ticket, timeout_s: float, extension_s: Callable[[], float] = lambda: 0.0) -> None:
        """Wait for a slot, which the caller must ``release``. Raises Overloaded or DeadlineExceeded.

        Whenever the time is up, ``extension_s`` says how much longer to wait.
        """
        self._wake(self._slots.arrive(ticket, self._clock()))
        if ticket.state is TicketState.WAITING:
            waiter = self._waiters[ticket] = asyncio.get_running_loop().create_future()
            targets = None if ticket.has_begun else self._slots.targets
            if targets is not None:
                self._refuse_late(ticket.tenant if self._slots.is_at_limit(ticket.tenant) else None)
            try:
                async with _within_queue_timeout(targets):
                    await _wait_for_slot(waiter, timeout_s, extension_s)
            except (DeadlineExceeded, Overloaded, asyncio.CancelledError):
                self.release(ticket, Work())  # it may have been admitted in the same loop iteration
                raise
            finally:
                del self._waiters[ticket]
        if ticket.rejection is not None:
            raise ticket.rejection

    def release(self, ticket: Ticket, actual: Work) -> None:
        self._wake(self._slots.release(ticket, actual, self._clock()))

    def _wake(self, admitted: Sequence[Ticket]) -> None:
        for ticket in admitted:
            waiter = self._waiters.get(ticket)  # None if it has just arrived
            if waiter is not None and not waiter.done():
                waiter.set_result(None)


@asynccontextmanager
async def _within_queue_timeout(targets: LatencyTargets | None) -> AsyncIterator[None]:
    if targets is None:
        yield
        return
    try:
        async with asyncio.timeout(targets.queue_timeout_s):
            yield
    except TimeoutError:
        raise targets.refusal() from None


async def _wait_for_slot(admitted: asyncio.Future[None], timeout_s: float, extension_s: Callable[[], float]) -> None:
    while timeout_s > 0:
        await asyncio.wait([admitted], timeout=timeout_s)
        if admitted.done():
            return
        timeout_s = extension_s()
    raise DeadlineExceeded("the deadline passed while the request waited to be admitted")
