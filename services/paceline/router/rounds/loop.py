"""A session's rounds.

A round is draft → verify → commit for one session. Rounds of many sessions are batched (see ``cohorts``).

             opened          begin: request drafts             drafts arrive or time out
    OPENING ───────▶ (begin) ───────────────────────▶ DRAFTING ─────────────────────────────▶ READY
       ▲              ▲  ├ no drafts to wait for ──────────────────────────────────────────────▶ │
       │              │  ├ backpressure ─▶ PAUSED ─ client catches up ─▶ (begin)                 │ batch is
       │              │  └ verifier is draining, another has capacity ─▶ OPENING                 │ dispatched
       │ lost, resync │ verdict                                                                  │
       └──────────────┴────────────────── VERIFYING ◀────────────────────────────────────────────┘
                                              ├ verdict that continues on ``credit`` ─▶ VERIFYING
                                              └ verdict with a finish ─▶ DONE ◀─ cancelled, error

Output changes only on a verdict with the current round's fence. Late, duplicate and unknown messages are just counted.
"""

from __future__ import annotations

from paceline.router.rounds.cohorts import Cohorts
from paceline.router.rounds.credit import CreditGrants
from paceline.router.rounds.drafting import Drafting
from paceline.router.rounds.lease import Lease
from paceline.router.rounds.leases import Leases
from paceline.router.rounds.records import RoundRecords, network_us
from paceline.router.rounds.session import Phase, Session
from paceline.router.rounds.state import RoundsState
from paceline.router.rounds.verifier_placement import VerifierPlacement
from paceline.types.errors import StaleLease, dead_end
from paceline.types.messages import (
    HEAD,
    Fence,
    Finish,
    Resync,
    ResyncReason,
    Timing,
    Verdict,
    VerifyResult,
)
from paceline.types.requests import Committed, Completed


class RoundLoop:
    def __init__(
        self,
        state: RoundsState,
        records: RoundRecords,
        leases: Leases,
        verifiers: VerifierPlacement,
        *,
        drafting: Drafting,
        grants: CreditGrants,
    ) -> None:
        self._state = state
        self._records = records
        self._leases = leases
        self._verifiers = verifiers
        self._drafting = drafting
        self._grants = grants

    def begin(self, session: Session, now: float) -> None:
        """Begin the next round, unless the session migrates or pauses first."""
        assert session.verifier is not None, "only sessions that a verifier holds run rounds"
        if self._verifiers.try_migrate(session, session.verifier, now):
            return
        cohorts = self._state.cohorts[session.verifier.worker]
        if session.backpressured:
            cohorts.remove(session.session_id)
            session.enter(Phase.PAUSED)
            return
        self._next_round(session, session.verifier, now, on_credit=False)
        task = self._drafting.request(session, session.verifier.worker, now)
        awaits_draft = session.slot.is_awaited
        draft_deadline = session.slot.call.deadline if awaits_draft else None
        cohorts.begin_round(session.session_id, now, draft_deadline, is_prefill=session.rounds_on_verifier == 0)
        if awaits_draft:
            if task is not None and task.load is not None:
                cohorts.wait_for_draft_prefill(session.session_id, task.load.prefill_wait_s)
            session.enter(Phase.DRAFTING)
        else:
            session.enter(Phase.READY)

    def _continue(self, session: Session, verifier: Lease, cohorts: Cohorts, now: float) -> None:
        """Follow the verifier into the round that it has begun on credit."""
        if not session.on_credit:
            cohorts.decode_on_credit(session.session_id)
        self._next_round(session, verifier, now, on_credit=True)
        if self._drafting.is_due(session, now):
            self._drafting.request(session, verifier.worker, now)
        if session.round_id >= session.credit.renewal_round or session.slot.waits or session.backpressured:
            self._grants.review(session, cohorts)

    def _next_round(self, session: Session, verifier: Lease, now: float, *, on_credit: bool) -> None:
        session.begin_round(now, on_credit=on_credit, traced=self._records.traced)
        self._records.round_began(session, verifier)

    def dispatch(self, now: float) -> None:
        for cohorts in self._state.cohorts.values():
            for session_id in cohorts.pop_recalls():
                self._grants.review(self._state.sessions[session_id], cohorts)
            for batch in cohorts.pop_due_batches(now):
                self._state.counters.verify_batches += 1
                self._state.counters.verify_batch_sessions += len(batch)
                sessions = [self._state.sessions[session_id] for session_id in batch]
                slots = [session.slot for session in sessions]
                if not any(slot.is_awaited and slot.proposal.tokens for slot in slots):
                    cohorts.draft_s.add(0.0)
                drafting_share = sum(slot.is_awaited for slot in slots) / (len(sessions) + cohorts.num_on_credit)
                for session in sessions:
                    session.enter(Phase.VERIFYING)
                    session.times.mark_sent(now)
                    session.slot.dispatch(drafting_share)
                    self._grants.start(session, cohorts)

    def on_verdict(self, session: Session, result: VerifyResult, now: float) -> None:
        verifier, outcome = session.verifier, result.outcome
        if session.phase is not Phase.VERIFYING or verifier is None:
            self._state.counters.ignored_messages += 1
        elif not session.expects(result.fence):
            self._on_other_round(session, verifier, result.fence, now)
        elif isinstance(outcome, Resync):
            self._on_resync(session, verifier, outcome.reason, now)
        else:
            if outcome.tree_id:
                session.slot.take_from_tree(outcome)
            if not _is_valid_verdict(outcome, session):
                self._verifiers.reopen(session, now, release=True)
                return
            cohorts = self._state.cohorts[verifier.worker]
            self._commit(session, outcome, result.timing, cohorts, now)
            if outcome.finish is not None:
                self._complete(session, outcome.finish)
            elif result.continues:
                self._continue(session, verifier, cohorts, now)
            else:
                self.begin(session, now)

    def _on_other_round(self, session: Session, verifier: Lease, fence: Fence, now: float) -> None:
        self._state.counters.ignored_messages += 1
        is_this_lease = (fence.incarnation, fence.lease_epoch) == (verifier.incarnation, verifier.epoch)
        if is_this_lease and session.round_id < fence.round_id <= session.credit.max_round:  # a verdict was lost
            self._verifiers.reopen(session, now, release=True)

    def _on_resync(self, session: Session, verifier: Lease, reason: ResyncReason, now: float) -> None:
        if reason is ResyncReason.STALE_LEASE:
            self._leases.fail(session, StaleLease(f"session {session.session_id} was taken over by a newer lease"))
        elif reason is ResyncReason.DEAD_END:
            self._leases.fail(session, dead_end(session.output_len))
        else:
            if reason is ResyncReason.FAILED:
                session.attempts.failed_on.add(verifier.worker)
            is_held = reason in {ResyncReason.PREFIX_MISMATCH, ResyncReason.OLD_ROUND}
            self._verifiers.reopen(session, now, release=is_held)

    def _commit(self, session: Session, verdict: Verdict, timing: Timing, cohorts: Cohorts, now: float) -> None:
        proposal = session.slot.proposal
        by_verifier = verdict.drafter  # set if the verifier drafted the tokens itself
        drafted = len(proposal.tokens) + (verdict.verify_len if by_verifier else 0)
        proposer_model_id = by_verifier or proposal.proposer_model_id
        if by_verifier == HEAD and session.model.head is not None:
            drafted, proposer_model_id = verdict.verify_len, session.model.head.model_id
        committed = Committed(
            index=session.output_len,
            verdict=verdict,
            round_id=session.round_id,
            lease_epoch=session.epoch,
            drafted=drafted,
            drafter=by_verifier or proposal.drafter,
            proposer_model_id=proposer_model_id,
            confidence=() if by_verifier else proposal.confidence,
        )
        session.commit(verdict, drafted)
        self._state.actions.events.append((session.session_id, committed))
        self._records.round_committed(session, committed, timing, now)
        if not session.on_credit:
            cohorts.network_s.add(network_us(now - session.times.sent_at, timing) / 1e6)
        self._drafting.observe(session, verdict, cohorts)

    def _complete(self, session: Session, finish: Finish) -> None:
        self._state.counters.answers_completed += 1
        completed = Completed(
            finish=finish,
            prompt_tokens=len(session.spec.prompt),
            completion_tokens=session.output_len,
            stats=session.stats,
            waits=session.times.totals,
        )
        self._state.actions.events.append((session.session_id, completed))
        self._leases.end(session)


def _is_valid_verdict(verdict: Verdict, session: Session) -> bool:
    """Check a verdict against its proposal. An empty verdict is invalid, since it could be retried forever."""
    fits = bool(verdict.drafter) or verdict.verify_len <= len(session.slot.proposal.tokens)
    max_tokens = verdict.verify_len + 1
    return fits and len(verdict.tokens) <= max_tokens and bool(verdict.tokens or verdict.finish)
