"""Counts rounds, and reports them to the observers that write spans, metrics and the audit log."""

import logging
from collections.abc import Callable, Sequence

from paceline.common.types.facts import RoundFact, VerifierChange
from paceline.common.types.messages import Timing
from paceline.router.rounds.actions import RoundObserver
from paceline.router.rounds.sessions.session import Phase, Session
from paceline.router.rounds.shared_state import RoundsState

log = logging.getLogger(__name__)


class RoundRecords:
    def __init__(self, state: RoundsState, observers: Sequence[RoundObserver], *, traced: bool) -> None:
        self._state = state
        self._observers = observers
        self.traced = traced and bool(observers)
        self.facts: list[RoundFact] = []  # not reported yet

    def round_lost(self, session: Session, placement: VerifierChange | None = None) -> None:
        """Report a round that will never get a verdict, so that the workers' spans still have a parent."""
        if session.phase not in {Phase.DRAFTING, Phase.READY, Phase.VERIFYING}:
            return
        fact = RoundFact(session.session_id, session.trace, session.round_id, None, placement=placement)
        if self.facts:  # a step is being committed, and its facts come first
            self.facts.append(fact)
        else:
            self._notify([fact], _log_error)

    def report(self, on_error: Callable[[str], None]) -> None:
        """Report a step's rounds. ``on_error`` handles an observer's exception, once for each of their sessions."""
        facts = self.facts
        self.facts = []
        self._state.counters.count_rounds(facts)
        self._notify(facts, on_error)

    def _notify(self, facts: Sequence[RoundFact], on_error: Callable[[str], None]) -> None:
        for observer in self._observers:
            try:
                observer(facts)
            except Exception:  # noqa: BLE001
                for fact in facts:
                    on_error(fact.session_id)


def best_effort(observer: RoundObserver) -> RoundObserver:
    """Wrap an observer so that its exceptions are logged, instead of failing every request of the step."""

    def observe(facts: Sequence[RoundFact]) -> None:
        try:
            observer(facts)
        except Exception:
            log.exception("internal error while recording a step")

    return observe


def _log_error(session_id: str) -> None:
    log.exception("internal error while recording a round of session %s", session_id)


def network_us(round_trip_s: float, timing: Timing) -> int:
    return max(0, int(round_trip_s * 1e6) - timing.residence_us)
