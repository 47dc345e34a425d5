"""What the parts of the rounds state machine share: sessions, workers, timers and pending actions."""

import heapq
import logging
from collections.abc import Callable

from paceline.common.types.workers import VerifierInfo
from paceline.router.rounds.actions import Actions
from paceline.router.rounds.counters import RoundCounters
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.sessions.session import Phase, Session
from paceline.router.rounds.workers.cohorts import Cohorts
from paceline.router.rounds.workers.modes import VerifierModes
from paceline.router.rounds.workers.table import Workers

log = logging.getLogger(__name__)

MIN_TIMERS_TO_PRUNE = 256
_NO_ACTIONS = Actions()


class RoundsState:
    def __init__(self, policy: RoundPolicy, workers: Workers) -> None:
        self.policy = policy
        self.workers = workers
        self.sessions: dict[str, Session] = {}
        self.unplaced: dict[str, Session] = {}  # those that wait for a verifier to come up or to have capacity
        self.cohorts: dict[str, Cohorts] = {}  # by verifier
        self.modes: dict[str, VerifierModes] = {}  # by verifier
        self.counters = RoundCounters()
        self.actions = Actions()
        self.router_us_per_session = 0.0  # the share of router time of a session that has always been open
        # A heap. Timers are never cancelled: a stale one does nothing when it fires, unless it is pruned first.
        self._timers: list[tuple[float, int, Callable[[float], None], Callable[[], bool]]] = []
        self._prune_at_size = MIN_TIMERS_TO_PRUNE
        self._timer_sequence = 0  # breaks ties, so that timers with equal times fire in creation order

    def schedule(
        self, at: float, callback: Callable[[float], None], is_needed: Callable[[], bool] = lambda: True
    ) -> None:
        """Run ``callback`` at time ``at``, unless ``is_needed`` returns False.

        Pass ``is_needed`` for long timeouts, so that obsolete timers can be freed before they are due.
        """
        self._timer_sequence += 1
        heapq.heappush(self._timers, (at, self._timer_sequence, callback, is_needed))
        if len(self._timers) >= self._prune_at_size:
            self._timers = [timer for timer in self._timers if timer[-1]()]
            heapq.heapify(self._timers)
            self._prune_at_size = max(MIN_TIMERS_TO_PRUNE, 2 * len(self._timers))

    def take_actions(self) -> Actions:
        actions = self.actions
        if not actions:
            return _NO_ACTIONS
        self.actions = Actions()
        return actions

    def add_router_time(self, spent_us: float) -> None:
        self.counters.router_us += spent_us
        self.router_us_per_session += spent_us / max(1, len(self.sessions))

    def next_timer(self) -> float | None:
        return self._timers[0][0] if self._timers else None

    def run_timers(self, now: float) -> None:
        while self._timers and self._timers[0][0] <= now:
            _, _, callback, is_needed = heapq.heappop(self._timers)
            try:
                if is_needed():
                    callback(now)
            except Exception:
                log.exception("internal error in a timer callback")

    def finish_drafting(self, session: Session, now: float) -> None:
        """Queue the round for verification, once its drafts have arrived or been given up."""
        assert session.verifier is not None, "a session drafts only while a verifier holds it"
        session.times.mark_ready(now)
        session.enter(Phase.READY)
        self.cohorts[session.verifier.worker].mark_ready(session.session_id, now)

    def model_of(self, session: Session) -> VerifierInfo:
        """Return the info of the session's current or opening verifier, falling back to ``session.model``."""
        verifier = self.workers.verifiers.get(session.verifier.worker) if session.verifier else None
        return session.model if verifier is None else verifier.info
