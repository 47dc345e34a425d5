"""The simulated router, which has the real one's queue and placement."""

import sys
from collections import deque
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from paceline.autoscaler.capacity_simulator.scenario import Scenario
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import PacelineError
from paceline.router.placement.fair_queue import FairQueue
from paceline.router.placement.load import Prefill, VerifierLoad
from paceline.router.placement.start import LatencyTargets
from paceline.router.placement.ticket import Ticket, Work

MODEL = "model"


class Start(NamedTuple):
    request: int
    ticket: Ticket
    verifier: VerifierLoad


class SimulatedRouter:
    """It has a slot for every request. Without latency targets, they wait only for a free session, oldest first."""

    def __init__(self, scenario: Scenario) -> None:
        self.verifiers: list[VerifierLoad] = []
        self._max_sessions = scenario.profile.max_sessions
        self._queue_timeout_s = scenario.queue_timeout_s
        self._requests: dict[Ticket, int] = {}  # those that wait
        self._fifo: deque[Ticket] = deque()
        self._queue: FairQueue | None = None
        if scenario.holds_requests:
            goals = scenario.goals
            targets = LatencyTargets(goals.ttft_ms / 1e3, goals.itl_ms / 1e3, scenario.queue_timeout_s)
            self._queue = FairQueue(sys.maxsize, RouterConfig.model_fields["max_waiting"].default, targets)

    @property
    def num_waiting(self) -> int:
        return len(self._requests)

    def add(self, request: int, prefill: Prefill, now: float) -> Ticket:
        ticket = Ticket(prefill=prefill, arrived_at=now)
        self._requests[ticket] = request
        if self._queue is None:
            self._fifo.append(ticket)
        else:
            self._queue.arrive(ticket, now)
            ticket.notify(partial(self._refuse, ticket))
            self._queue.hold(ticket, MODEL, prefill, self.verifiers, now)
        return ticket

    def has_room(self, verifier: VerifierLoad, now: float) -> bool:
        has_session = len(verifier.sessions) < self._max_sessions
        return has_session and (self._queue is None or self._queue.policy.has_room(verifier, now))

    def take_startable(self, now: float) -> Iterator[Start]:
        """Also drops the requests that are refused."""
        if self._queue is not None:
            self._queue.refuse_overdue(now)
            free = self._with_free_session
            for ticket, verifier in self._queue.take_startable(MODEL, free(), lambda _: free(), now):
                yield Start(self._remove(ticket), ticket, verifier)
            return
        while self._fifo and now - self._fifo[0].arrived_at > self._queue_timeout_s:
            self._remove(self._fifo.popleft())
        while self._fifo and self._with_free_session():
            ticket = self._fifo.popleft()
            yield Start(self._remove(ticket), ticket, self.least_loaded(ticket.prefill, now))

    def least_loaded(self, prefill: Prefill, now: float) -> VerifierLoad:
        verifiers = self._with_free_session() or self.verifiers
        return min(verifiers, key=lambda verifier: verifier.cost(prefill, now))

    def _refuse(self, ticket: Ticket, _: PacelineError | None) -> None:
        self._remove(ticket)

    def _remove(self, ticket: Ticket) -> int:
        if self._queue is not None:  # with one tenant, the work that it goes on to do changes no order
            self._queue.release(ticket, Work(), ticket.arrived_at)
        return self._requests.pop(ticket)

    def _with_free_session(self) -> list[VerifierLoad]:
        return [verifier for verifier in self.verifiers if len(verifier.sessions) < self._max_sessions]
