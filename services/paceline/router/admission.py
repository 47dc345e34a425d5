"""Admission: which tenant gets the next place, who waits for one, and who is refused at once.

    arrives ─┬▶ WAITING ── a place is free, and its tenant is due ──▶ UNDER_WAY ── leaves ──▶ OVER
             │     └ leaves: it was cancelled, or its deadline passed ─────────────────────▶ OVER
             └ its tenant has too many that wait already ──────────────────────────────────▶ REFUSED

**Who is due.** Start-time fair queueing (Goyal, Vin, Cheng, SIGCOMM 1996) between tenants, over tokens, as the virtual
token counter has it (Sheng et al., arXiv 2401.00588). A tenant's work so far, over its weight, is the virtual time at
which it is due. The earliest gets the next place, and the time is then that one's. Whoever begins to wait is due now or
later: nobody saves up credit by being idle, and a tenant under its share gets the next place there is.

**What a request takes** is known when it is over. Until then its tenant is charged for the prompt, as long as it looks,
and for an answer of the length that its answers have on average, or ``max_tokens`` if that is less; then the charge is
corrected. So neither a large nor a small ``max_tokens`` gains anything.

**Short requests** don't wait until a long answer is over: a few places are never given to long ones. They are charged
like others, and whoever gets ahead of the rest by them has to wait again.

**Who may wait** is told at once, and not revoked. Places to wait are shared by weight, too. Whoever was alone may have
them all; others then wait besides, so that for a while there may be twice as many.

``Places`` decides all this, without a clock, by a look at every tenant that has requests here. ``Admission`` waits.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from enum import Enum

from paceline.rounds.cost import Ema
from paceline.rounds.counters import TenantState
from paceline.text.encoding import RequestTexts
from paceline.types.errors import DeadlineExceeded, Overloaded
from paceline.types.requests import Quota, Request

CHARACTERS_PER_TOKEN = 4  # of English; the charge is corrected, whatever was written
SHORT_TOKENS = 128  # of a short request, its prompt and the longest answer it may get
KEPT_SHARE = 32  # one place in so many is kept for short requests
AHEAD_TOKENS = 4096  # that a tenant may be ahead of the others by its short requests
RETRY_MIN_S = 0.1
RETRY_MAX_S = 60.0
FIRST_TOKENS, FIRST_S = 100, 1.0  # what answers are taken for before one is over


# What is admitted -----------------------------------------------------------------------------------------------------


class TicketState(Enum):
    """Where a request stands."""

    WAITING = "waiting"
    UNDER_WAY = "under way"
    REFUSED = "refused"
    OVER = "over"


@dataclass(frozen=True, slots=True)
class Work:
    """What a request takes, in tokens."""

    prompt: int = 0
    answer: int = 0

    @property
    def tokens(self) -> int:
        """Both. Nothing is free, or one could take places for ever by requests that fail."""
        return max(1, self.prompt + self.answer)


def most_work(request: Request, texts: RequestTexts, max_tokens: int) -> Work:
    """What a request takes at most, as far as can be told before its texts are encoded.

    Args:
        max_tokens: of an answer whose request doesn't say.
    """
    given: Sequence[int] = request.resume.prompt_tokens if request.resume else request.tokens or ()
    asked = request.sampling.max_tokens
    answer = max_tokens if asked is None else min(max(asked, 1), max_tokens)  # out of range, it is refused later
    return Work(len(given) + texts.characters // CHARACTERS_PER_TOKEN, answer)


@dataclass(slots=True, eq=False)
class Ticket:
    """A request that wants a place; each of several choices is one. What has a default is up to ``Places``."""

    tenant: str
    quota: Quota
    most: Work
    state: TicketState = TicketState.WAITING
    refusal: Overloaded | None = None
    charged: float = 0.0  # tokens, from when it is let in
    since: float = 0.0  # when that was

    @property
    def short(self) -> bool:
        """Whether it may have a place that is kept for short requests."""
        return self.most.tokens <= SHORT_TOKENS


# Places ---------------------------------------------------------------------------------------------------------------


@dataclass(slots=True)
class AnswerAverages:
    """What answers take, on average."""

    tokens: Ema = field(default_factory=Ema)
    seconds: Ema = field(default_factory=Ema)


@dataclass(slots=True, eq=False)
class Tenant:
    """What is known of a tenant."""

    quota: Quota
    due: float = 0.0  # when it gets its next place, in virtual time: tokens over weight
    under_way: int = 0
    waiting: dict[Ticket, None] = field(default_factory=dict)  # the oldest first
    answers: AnswerAverages = field(default_factory=AnswerAverages)
    refused: int = 0  # since the router started

    @property
    def bounded(self) -> bool:
        """Whether it has as many answers under way as it may have."""
        return self.quota.max_sessions is not None and self.under_way >= self.quota.max_sessions


class Places:
    """The places of a router, who has them and who waits. Moments that come as arguments are seconds of one clock.

    Args:
        most: answers under way at once.
        most_waiting: requests that wait for a place at once, of one tenant; of all, twice as many.
    """

    def __init__(self, most: int, most_waiting: int) -> None:
        self.under_way = self.waiting = 0
        self._most, self._most_waiting, self._most_long = most, most_waiting, most - most // KEPT_SHARE
        self._long = 0  # under way, and not short
        self._virtual = 0.0  # when whoever was let in last was due
        self._tenants: dict[str, Tenant] = {}  # as many as the keys file has ever named
        self._here: dict[str, Tenant] = {}  # those with requests here
        self._answers = AnswerAverages()  # of everybody, where a tenant's are not known yet

    def arrive(self, ticket: Ticket, now: float) -> list[Ticket]:
        """A request wants a place. Returns who got one: this one or, if its tenant now may have more, others too."""
        tenant = self._here[ticket.tenant] = self._tenants.setdefault(ticket.tenant, Tenant(ticket.quota))
        tenant.quota = ticket.quota  # the latest that the keys file says
        if not tenant.waiting:
            self._compete(tenant)
        tenant.waiting[ticket] = None
        self.waiting += 1
        let_in = self._let_in(now)
        if ticket.state is TicketState.WAITING and not self._may_wait(tenant):
            retry_after_s = self._retry_after_s(tenant)
            self._move(ticket, TicketState.REFUSED)
            tenant.refused += 1
            everybodys = f"{self.under_way} answers are under way and {self.waiting} requests wait"
            own = f"{tenant.under_way} and {len(tenant.waiting)} of them tenant {ticket.tenant}'s"
            ticket.refusal = Overloaded(f"{everybodys}, {own}", retry_after_s=retry_after_s)
        return let_in

    def leave(self, ticket: Ticket, spent: Work, now: float) -> list[Ticket]:
        """A request is over, or given up: wherever it stood, nothing of it is left. Returns who got a place.

        Args:
            spent: what it took in truth.
        """
        if ticket.state is TicketState.UNDER_WAY:
            tenant = self._tenants[ticket.tenant]
            if tenant.bounded:
                self._compete(tenant)
            tenant.due += (spent.tokens - ticket.charged) / ticket.quota.weight
            if spent.answer:
                for answers in (tenant.answers, self._answers):
                    answers.tokens.add(spent.answer)
                    answers.seconds.add(now - ticket.since)
        if ticket.state in (TicketState.WAITING, TicketState.UNDER_WAY):
            self._move(ticket, TicketState.OVER)
        return self._let_in(now)

    def tenants(self, most: int) -> tuple[TenantState, ...]:
        """Those with the most requests here."""
        busiest = heapq.nlargest(most, self._here.items(), key=lambda item: item[1].under_way + len(item[1].waiting))
        return tuple(
            TenantState(name, tenant.quota.weight, tenant.under_way, len(tenant.waiting), tenant.refused)
            for name, tenant in busiest
        )

    def _compete(self, tenant: Tenant) -> None:
        """It begins to want places that others could have, and has no credit for the time before."""
        tenant.due = max(tenant.due, self._virtual)

    def _let_in(self, now: float) -> list[Ticket]:
        """Fill the places that are free."""
        let_in = []
        while (ticket := self._next()) is not None:
            tenant = self._tenants[ticket.tenant]
            usual = tenant.answers.tokens.get(self._answers.tokens.get(FIRST_TOKENS))
            ticket.since, ticket.charged = now, ticket.most.prompt + min(usual, ticket.most.answer)
            tenant.due += ticket.charged / ticket.quota.weight
            self._move(ticket, TicketState.UNDER_WAY)
            let_in.append(ticket)
        return let_in

    def _next(self) -> Ticket | None:
        """Who is let in now; None if nobody can be."""
        if self.under_way >= self._most:
            return None
        competing = [tenant for tenant in self._here.values() if tenant.waiting and not tenant.bounded]
        if not competing:
            return None
        competing.sort(key=lambda tenant: tenant.due)
        first = competing[0]
        self._virtual = max(self._virtual, first.due)
        if self._long < self._most_long:
            return next(iter(first.waiting))
        near = (each for each in competing if (each.due - first.due) * each.quota.weight <= AHEAD_TOKENS)
        return next((ticket for tenant in near for ticket in tenant.waiting if ticket.short), None)

    def _share(self, tenant: Tenant) -> float:
        """Of whatever there is, beside the others that are here."""
        return tenant.quota.weight / sum(each.quota.weight for each in self._here.values())

    def _may_wait(self, tenant: Tenant) -> bool:
        """Whether it may have as many requests waiting as it has now."""
        share, bound = math.ceil(self._most_waiting * self._share(tenant)), tenant.quota.max_waiting
        most = share if bound is None else min(share, bound)
        return len(tenant.waiting) <= most and self.waiting <= 2 * self._most_waiting

    def _retry_after_s(self, tenant: Tenant) -> float:
        """When about half of those it has waiting will have been let in: by the places it has, or has a right to, and
        the time its answers take."""
        places = max(tenant.under_way, min(self._most * self._share(tenant), tenant.quota.max_sessions or math.inf))
        answer_s = tenant.answers.seconds.get(self._answers.seconds.get(FIRST_S))
        return round(min(RETRY_MAX_S, max(RETRY_MIN_S, answer_s * len(tenant.waiting) / 2 / places)), 3)

    def _move(self, ticket: Ticket, state: TicketState) -> None:
        """Count a request where it stands from now on."""
        tenant, before, ticket.state = self._tenants[ticket.tenant], ticket.state, state
        if before is TicketState.WAITING:
            del tenant.waiting[ticket]
            self.waiting -= 1
        change = (state is TicketState.UNDER_WAY) - (before is TicketState.UNDER_WAY)
        tenant.under_way += change
        self.under_way += change
        self._long += 0 if ticket.short else change
        if not tenant.waiting and not tenant.under_way:
            del self._here[ticket.tenant]


# Waiting --------------------------------------------------------------------------------------------------------------


class Admission:
    """``Places`` whose requests wait for them.

    Args:
        places: nobody else's.
        clock: monotonic seconds.
    """

    def __init__(self, places: Places, clock: Callable[[], float]) -> None:
        self._places, self._clock = places, clock
        self._doors: dict[Ticket, asyncio.Future[None]] = {}

    async def enter(self, ticket: Ticket, timeout_s: float) -> None:
        """Take a place; pair it with ``leave``.

        Raises:
            Overloaded: too many wait already.
            DeadlineExceeded: no place became free in time.
        """
        self._tell(self._places.arrive(ticket, self._clock()))
        if ticket.state is TicketState.WAITING:
            door = self._doors[ticket] = asyncio.get_running_loop().create_future()
            try:
                async with asyncio.timeout(timeout_s):
                    await door
            except (TimeoutError, asyncio.CancelledError) as error:
                self.leave(ticket, Work())  # its place may have come in the same moment
                if isinstance(error, TimeoutError):
                    raise DeadlineExceeded("the deadline passed while the request waited to be admitted") from error
                raise
            finally:
                del self._doors[ticket]
        if ticket.refusal is not None:
            raise ticket.refusal

    def leave(self, ticket: Ticket, spent: Work) -> None:
        """Give the place back, having taken so much."""
        self._tell(self._places.leave(ticket, spent, self._clock()))

    def _tell(self, let_in: Sequence[Ticket]) -> None:
        for ticket in let_in:
            door = self._doors.get(ticket)  # none, if it has just arrived
            if door is not None and not door.done():
                door.set_result(None)
