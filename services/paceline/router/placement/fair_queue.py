"""The router's queue: decides who gets the next concurrency slot and, with latency targets, the next verifier's room.

    arrive ─▶ waits for a slot ─▶ is tokenised ─▶ hold ─▶ waits for room ─▶ runs ─▶ release
                     └▶ refused                     ▲           └▶ refused ─┐
                                                    └──── fallback ─────────┘

A request's cost is known only when it ends. Until then its tenant is charged the prompt plus its average output length,
capped at ``max_tokens``. The charge is corrected later, so ``max_tokens`` cannot be gamed.

There is no I/O and no clock, and each decision scans only the tenants that have requests.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

from paceline.common.types.errors import Overloaded, PacelineError
from paceline.common.types.moving_average import Ema
from paceline.common.types.requests import Quota
from paceline.router.placement.fair_order import FairOrder
from paceline.router.placement.load import Prefill, VerifierLoad
from paceline.router.placement.start import LatencyTargets, StartPolicy
from paceline.router.placement.ticket import SLOT, Ticket, Work

SHORT_REQUEST_TOKENS = 128  # limit on the prompt plus the maximum output
RESERVED_SLOT_INTERVAL = 32  # one slot in this many is reserved for short requests, so that long outputs block none
MAX_LEAD_TOKENS = 4096  # how far short requests may put a tenant ahead of the others
MAX_OVERTAKEN = 8  # tickets that may be passed over because only other verifiers suit them
RETRY_MIN_S = 0.1
RETRY_MAX_S = 60.0
INITIAL_OUTPUT_TOKENS = 100  # this and the duration are assumed until a request has finished
INITIAL_DURATION_S = 1.0


@dataclass(slots=True)
class _Averages:
    output_tokens: Ema = field(default_factory=Ema)
    duration_s: Ema = field(default_factory=Ema)


@dataclass(slots=True, eq=False)
class Tenant:
    quota: Quota
    num_tickets: int = 0
    num_slots: int = 0
    num_waiting: int = 0
    num_refused: int = 0
    averages: _Averages = field(default_factory=_Averages)

    @property
    def at_limit(self) -> bool:
        return self.quota.max_sessions is not None and self.num_slots >= self.quota.max_sessions


class FairQueue:
    """A lone tenant may queue ``max_waiting`` requests. Later tenants still get their share, up to twice that."""

    def __init__(self, max_slots: int, max_waiting: int, targets: LatencyTargets | None = None) -> None:
        self.has_targets = targets is not None
        self.targets = targets or LatencyTargets(queue_timeout_s=math.inf)
        self.policy = StartPolicy(self.targets)
        self.active: dict[str, Tenant] = {}  # the tenants that have tickets
        self.num_tickets = 0
        self.num_slots = 0
        self.num_waiting = 0  # for a slot or for room
        self._num_long_slots = 0
        self._max_slots = max_slots
        self._max_long_slots = max_slots - max_slots // RESERVED_SLOT_INTERVAL
        self._max_waiting = max_waiting
        self._orders: defaultdict[str, FairOrder] = defaultdict(FairOrder)  # by resource
        self._tenants: dict[str, Tenant] = {}  # bounded by the tenants that the keys file has ever named
        self._averages = _Averages()  # over all tenants, for one without history

    def arrive(self, ticket: Ticket, now: float) -> None:
        """Queue a ticket for a slot. Whatever follows, the caller must ``release`` it, once."""
        tenant = self.active[ticket.tenant] = self._tenants.setdefault(ticket.tenant, Tenant(ticket.quota))
        tenant.quota = ticket.quota  # the keys file may have changed
        tenant.num_tickets += 1
        self.num_tickets += 1
        ticket.arrived_at = now
        ticket.timeout_at = now + self.targets.queue_timeout_s
        self._enter(ticket, SLOT, now + self.targets.ttft_s / 2)  # the other half is left for the prefill
        self._fill_slots(now)
        if ticket.has_slot:
            return
        num_queued = tenant.num_tickets - tenant.num_slots
        fits = num_queued <= self._queue_limit(tenant) and self.num_tickets - self.num_slots <= 2 * self._max_waiting
        if fits or ticket.has_begun:
            self._free_a_slot(ticket.tenant if tenant.at_limit else None, now)
        else:
            message = (
                f"the queue is full (tenant {ticket.tenant}: {tenant.num_slots} running, {num_queued - 1} waiting)"
            )
            self.refuse(ticket, Overloaded(message, retry_after_s=self._retry_after_s(tenant, num_queued)))

    def hold(self, ticket: Ticket, model: str, prefill: Prefill, verifiers: Sequence[VerifierLoad], now: float) -> None:
        """Queue a ticket that has a slot for room on one of ``verifiers``."""
        prefills = [(verifier, prefill.tokens_on(verifier.address)) for verifier in verifiers]
        prefill_s = min((verifier.prefill_s(num_tokens) for verifier, num_tokens in prefills), default=0.0)
        remaining_s = ticket.arrived_at + self.targets.queue_timeout_s - now
        ticket.prefill = prefill
        ticket.expected_tokens = min((num_tokens for _, num_tokens in prefills), default=prefill.prompt_tokens)
        ticket.timeout_at = now + remaining_s / (1 + ticket.num_fallbacks)
        self._enter(ticket, model, ticket.arrived_at + self.targets.ttft_s - prefill_s)

    def take_startable(
        self,
        model: str,
        verifiers: Sequence[VerifierLoad],
        candidates: Callable[[Ticket], Sequence[VerifierLoad]],
        now: float,
    ) -> Iterator[tuple[Ticket, VerifierLoad]]:
        """Yield held tickets while one of ``verifiers`` has room. Add each to its verifier's load before the next.

        ``candidates`` returns the verifiers that could run a ticket and have a free session.
        """
        order = self._orders[model]
        while order and any(self.policy.has_room(verifier, now) for verifier in verifiers):
            lines = [line for _, line in order.by_turn(now)]
            for ticket in (each for line in lines for each in line.timely[:MAX_OVERTAKEN] + line.late[:MAX_OVERTAKEN]):
                is_due = not (ticket.has_begun or ticket.is_late(now))
                due_at = ticket.arrived_at + self.targets.ttft_s if is_due else math.inf
                if (verifier := self.policy.choose(ticket.prefill, candidates(ticket), now, due_at)) is not None:
                    break
            else:
                return
            order.advance(lines[0].start_tag)
            self._serve(ticket, model, ticket.prefill.tokens_on(verifier.address))
            yield ticket, verifier

    def refuse_overdue(self, now: float) -> None:
        """Refuse the tickets that have timed out, and the oldest late ones beyond their tenant's share of the queue."""
        for order in list(self._orders.values()):
            for name, line in order.by_turn(now):
                limit = self._queue_limit(self._tenants[name]) if line.late else 0
                while line.late and (len(line.late) > limit or line.late[0].is_overdue(now)):
                    self.refuse(line.late[0], self.targets.refusal())

    def set_begun(self, ticket: Ticket, has_begun: bool) -> None:
        ticket.has_begun = has_begun
        if ticket.waits_for is not None:
            self._orders[ticket.waits_for].remove(ticket)
            self._orders[ticket.waits_for].add(ticket)

    def refuse(self, ticket: Ticket, error: PacelineError) -> None:
        """End a ticket's wait, if it is waiting. It keeps its slot for a fallback."""
        if ticket.waits_for is not None:
            self.leave(ticket)
            self._tenants[ticket.tenant].num_refused += isinstance(error, Overloaded)
            ticket.on_decision(error)

    def leave(self, ticket: Ticket) -> None:
        if ticket.waits_for is not None:
            self._orders[ticket.waits_for].remove(ticket)
            ticket.waits_for = None
            self._count_waiting(ticket, -1)

    def release(self, ticket: Ticket, actual: Work, now: float) -> None:
        """Remove a ticket in any state, and correct its charges to ``actual``."""
        self.leave(ticket)
        tenant = self._tenants[ticket.tenant]
        if ticket.has_slot:
            if tenant.at_limit:
                self._orders[SLOT].drop_idle_credit(ticket.tenant)
            for resource, charged_tokens in ticket.charges.items():
                self._orders[resource].charge(ticket, actual.tokens - charged_tokens)
            for averages in (tenant.averages, self._averages) if actual.output_tokens else ():
                averages.output_tokens.add(actual.output_tokens)
                averages.duration_s.add(now - ticket.admitted_at)
            self._count_slot(ticket, -1)
        tenant.num_tickets -= 1
        self.num_tickets -= 1
        if not tenant.num_tickets:
            del self.active[ticket.tenant]
        self._fill_slots(now)

    def _enter(self, ticket: Ticket, resource: str, latest_start_at: float) -> None:
        ticket.waits_for = resource
        ticket.latest_start_at = min(latest_start_at, ticket.timeout_at)
        self._orders[resource].add(ticket)
        self._count_waiting(ticket, 1)

    def _serve(self, ticket: Ticket, resource: str, prompt_tokens: int) -> None:
        self.leave(ticket)
        overall = self._averages.output_tokens.get(INITIAL_OUTPUT_TOKENS)
        mean_output = self._tenants[ticket.tenant].averages.output_tokens.get(overall)
        ticket.charges[resource] = prompt_tokens + min(mean_output, ticket.max_work.output_tokens)
        self._orders[resource].charge(ticket, ticket.charges[resource])

    def _fill_slots(self, now: float) -> None:
        while self.num_slots < self._max_slots and (ticket := self._next_for_slot(now)) is not None:
            self._serve(ticket, SLOT, ticket.max_work.prompt_tokens)
            self._count_slot(ticket, 1)
            ticket.admitted_at = now
            ticket.on_decision(None)

    def _next_for_slot(self, now: float) -> Ticket | None:
        order = self._orders[SLOT]
        competing = [(name, line) for name, line in order.by_turn(now) if not self._tenants[name].at_limit]
        if not competing:
            return None
        first = competing[0][1]
        order.advance(first.start_tag)
        if self._num_long_slots < self._max_long_slots:
            return (first.timely or first.late)[0]
        for name, line in competing:
            if (line.start_tag - first.start_tag) * self._tenants[name].quota.weight <= MAX_LEAD_TOKENS:
                for ticket in filter(_is_short, line.timely + line.late):
                    return ticket
        return None

    def _free_a_slot(self, tenant: str | None, now: float) -> None:
        """Refuse the oldest late ticket with a slot, of the given tenant or of the one with the most for its weight."""
        held = (item for resource, order in self._orders.items() if resource != SLOT for item in order.by_turn(now))
        lines = [line.late for name, line in held if line.late and tenant in {None, name}]
        if lines:
            self.refuse(max(lines, key=lambda late: len(late) / late[0].quota.weight)[0], self.targets.refusal())

    def _share(self, tenant: Tenant) -> float:
        return tenant.quota.weight / sum(active.quota.weight for active in self.active.values())

    def _queue_limit(self, tenant: Tenant) -> int:
        limit = math.ceil(self._max_waiting * self._share(tenant))
        return limit if tenant.quota.max_waiting is None else min(limit, tenant.quota.max_waiting)

    def _retry_after_s(self, tenant: Tenant, num_queued: int) -> float:
        """Estimate when half of the tenant's queue will have been admitted, given the slots it holds or is due."""
        fair_slots = min(self._max_slots * self._share(tenant), tenant.quota.max_sessions or math.inf)
        duration_s = tenant.averages.duration_s.get(self._averages.duration_s.get(INITIAL_DURATION_S))
        wait_s = duration_s * num_queued / 2 / max(tenant.num_slots, fair_slots)
        return round(min(RETRY_MAX_S, max(RETRY_MIN_S, wait_s)), 3)

    def _count_waiting(self, ticket: Ticket, change: int) -> None:
        self._tenants[ticket.tenant].num_waiting += change
        self.num_waiting += change

    def _count_slot(self, ticket: Ticket, change: int) -> None:
        ticket.has_slot = change > 0
        self._tenants[ticket.tenant].num_slots += change
        self.num_slots += change
        self._num_long_slots += 0 if _is_short(ticket) else change


def _is_short(ticket: Ticket) -> bool:
    return ticket.max_work.tokens <= SHORT_REQUEST_TOKENS
