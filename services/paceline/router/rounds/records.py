"""Counts rounds, and reports them to the observers that write spans, metrics and the audit log."""

from __future__ import annotations

from collections.abc import Sequence

from paceline.router.rounds.actions import RoundObserver
from paceline.router.rounds.lease import Lease
from paceline.router.rounds.session import Phase, Session
from paceline.router.rounds.state import RoundsState
from paceline.types.facts import RoundFact
from paceline.types.messages import Timing
from paceline.types.requests import Committed, Waits


class RoundRecords:
    def __init__(self, state: RoundsState, observers: Sequence[RoundObserver], *, traced: bool) -> None:
        self._state = state
        self._observers = observers
        self.traced = traced and bool(observers)

    def round_began(self, session: Session, verifier: Lease) -> None:
        if self._observers:
            session.record_pairing(verifier, session.draft)

    def round_committed(self, session: Session, committed: Committed, timing: Timing, now: float) -> None:
        times = session.times
        if not session.on_credit:
            times.add_network_time(network_us(now - times.sent_at, timing))
        since_s = now - times.last_commit_at
        draft_us, verify_us = times.commit(now)
        counters, verdict = self._state.counters, committed.verdict
        counters.rounds += verdict.num_rounds
        counters.committed_tokens += len(verdict.tokens)
        counters.drafted_tokens += committed.drafted
        counters.verified_tokens += verdict.verify_len
        counters.accepted_tokens += verdict.accepted
        counters.missed_drafts += session.slot.is_missed
        ahead = session.slot.ahead_outcome(len(session.tokens))
        if ahead is not None:
            counters.count_ahead(ahead, session.slot.hidden_us)
        counters.draft_wait_us += draft_us
        counters.verify_wait_us += verify_us
        counters.network_us += times.network_us
        late_scores = session.slot.take_scores()
        if not self._observers:
            return
        draft = session.draft
        if session.slot.used_tree is not None and session.verifier is not None:
            draft = session.slot.used_tree.lease
            session.record_pairing(session.verifier, draft)
        fact = RoundFact(
            session_id=session.session_id,
            trace=session.trace,
            round_id=committed.round_id,
            lasted_s=now - times.began_at,
            committed=committed,
            missed_draft=session.slot.is_missed,
            waits=Waits(draft_us, verify_us, 0, times.network_us),
            draft_worker=draft.worker if draft is not None else "",
            verifier=session.verifier.worker if session.verifier is not None else "",
            expected_cached_tokens=session.verifier.expected_cached_tokens if session.verifier is not None else 0,
            since_s=since_s,
            pairing=session.pairing,
            ahead=ahead,
            hidden_draft_us=session.slot.hidden_us,
            late_scores=late_scores,
        )
        self._notify_observers(fact)

    def round_lost(self, session: Session) -> None:
        """Report a round that will never get a verdict, so that the workers' spans still have a parent."""
        if self._observers and session.phase in {Phase.DRAFTING, Phase.READY, Phase.VERIFYING}:
            self._notify_observers(RoundFact(session.session_id, session.trace, session.round_id, None))

    def _notify_observers(self, fact: RoundFact) -> None:
        for observer in self._observers:
            observer((fact,))


def network_us(round_trip_s: float, timing: Timing) -> int:
    return max(0, int(round_trip_s * 1e6) - timing.residence_us)
