"""The simulated router's queue and placement, which call the same policies as the real one's."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator

from paceline.placement.load import Prefill, VerifierLoad
from paceline.placement.overload_queue import HeldRequest, OverloadQueue
from paceline.placement.start import LatencyTargets
from paceline.scaling.capacity_simulator.scenario import Scenario


class SimulatedRouter:
    """Without latency targets, requests wait only for a free session, oldest first."""

    def __init__(self, scenario: Scenario) -> None:
        self.verifiers: list[VerifierLoad] = []
        self._max_sessions = scenario.profile.max_sessions
        self._queue_timeout_s = scenario.queue_timeout_s
        self._fifo: deque[HeldRequest[int]] = deque()
        self._held: OverloadQueue[int] | None = None
        if scenario.holds_requests:
            goals = scenario.goals
            targets = LatencyTargets(goals.ttft_ms / 1e3, goals.itl_ms / 1e3, scenario.queue_timeout_s)
            self._held = OverloadQueue(targets, lambda *_: self._with_free_session())

    @property
    def num_waiting(self) -> int:
        return len(self._fifo if self._held is None else self._held.requests)

    def add(self, request: HeldRequest[int]) -> None:
        if self._held is None:
            self._fifo.append(request)
        else:
            self._held.add(request, self.verifiers)

    def has_room(self, verifier: VerifierLoad, now: float) -> bool:
        has_session = len(verifier.sessions) < self._max_sessions
        return has_session and (self._held is None or self._held.policy.has_room(verifier, now))

    def take_startable(self, now: float) -> Iterator[tuple[HeldRequest[int], VerifierLoad]]:
        """Also drops the requests that are refused."""
        if self._held is not None:
            list(self._held.take_refused(now))
            yield from self._held.take_startable(self._with_free_session(), now)
            return
        while self._fifo and now - self._fifo[0].arrived_at > self._queue_timeout_s:
            self._fifo.popleft()
        while self._fifo and self._with_free_session():
            request = self._fifo.popleft()
            yield request, self.least_loaded(request.prefill, now)

    def least_loaded(self, prefill: Prefill, now: float) -> VerifierLoad:
        verifiers = self._with_free_session() or self.verifiers
        return min(verifiers, key=lambda verifier: verifier.cost(prefill, now))

    def _with_free_session(self) -> list[VerifierLoad]:
        return [verifier for verifier in self.verifiers if len(verifier.sessions) < self._max_sessions]
