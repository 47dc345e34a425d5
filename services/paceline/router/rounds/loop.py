"""A session's rounds.

A round is draft → verify → commit for one session. Rounds of many sessions are batched (see ``cohorts``).

             opened          begin: request drafts             drafts arrive or time out
    OPENING ───────▶ (begin) ───────────────────────▶ DRAFTING ─────────────────────────────▶ READY
       ▲              ▲  ├ no drafts to wait for, or they were drafted ahead ──────────────────▶ │
       │              │  ├ backpressure ─▶ PAUSED ─ client catches up ─▶ (begin)                 │ batch is
       │              │  └ verifier is draining, another has capacity ─▶ OPENING                 │ dispatched
       │ lost, resync │ verdict                                                                  │
       └──────────────┴────────────────── VERIFYING ◀────────────────────────────────────────────┘
                                              └ verdict with a finish ─▶ DONE ◀─ cancelled, error

Output changes only on a verdict with the current round's fence. Late, duplicate and unknown messages are just counted.
Drafts have a deadline of a few steps, after which the round proceeds without them.
"""

from __future__ import annotations

from collections import defaultdict

from paceline.router.rounds.cohorts import Cohorts
from paceline.router.rounds.draft_placement import DraftPlacement
from paceline.router.rounds.draft_prefill import prefill_state
from paceline.router.rounds.draft_requests import request_drafts, usable_proposal
from paceline.router.rounds.leases import Leases
from paceline.router.rounds.records import RoundRecords, network_us
from paceline.router.rounds.session import Phase, Session
from paceline.router.rounds.state import RoundsState
from paceline.router.rounds.verifier_placement import VerifierPlacement
from paceline.speculation.calibration import RunningCalibration
from paceline.speculation.controller import DraftedRound
from paceline.types.errors import StaleLease, dead_end
from paceline.types.facts import AheadOutcome
from paceline.types.messages import (
    EMPTY_PROPOSAL,
    Candidates,
    DraftResult,
    Proposal,
    Resync,
    ResyncReason,
    Timing,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.types.params import SpeculationMode
from paceline.types.requests import Committed, Completed


class RoundLoop:
    def __init__(
        self,
        state: RoundsState,
        records: RoundRecords,
        leases: Leases,
        verifiers: VerifierPlacement,
        drafts: DraftPlacement,
    ) -> None:
        self._state = state
        self._records = records
        self._leases = leases
        self._verifiers = verifiers
        self._drafts = drafts
        self._calibration: dict[str, RunningCalibration] = defaultdict(RunningCalibration)  # by drafter

    def calibration_errors(self) -> tuple[tuple[str, float], ...]:
        errors = ((drafter, calibration.error) for drafter, calibration in self._calibration.items())
        return tuple((drafter, error) for drafter, error in errors if error is not None)

    def begin(self, session: Session, now: float) -> None:
        """Begin the next round, unless the session migrates or pauses first.

        After a missed deadline, or while the draft worker's circuit breaker is open, the draft request is a probe: the
        round does not wait for it, and a timely response makes later rounds wait again. A slow draft worker therefore
        costs a session one deadline in total.
        """
        assert session.verifier is not None, "only sessions that a verifier holds run rounds"
        if self._verifiers.try_migrate(session, session.verifier, now):
            return
        cohorts = self._state.cohorts[session.verifier.worker]
        if session.backpressured:
            cohorts.remove(session.session_id)
            session.enter(Phase.PAUSED)
            return
        session.round_id += 1
        session.began_at = now
        session.missed_draft = False
        session.draft_prefill_s = 0.0
        session.proposal, session.ahead = EMPTY_PROPOSAL, None
        session.num_requested_tokens = session.network_us = session.hidden_draft_us = 0
        self._records.round_began(session, session.verifier)
        task = request_drafts(session, cohorts, self._state.workers, self._state.policy, now)
        if task is not None and session.draft is not None:
            self._state.actions.drafts[session.draft.worker].append(task)
        awaits_draft = session.num_requested_tokens > 0 and session.ahead is not AheadOutcome.HIT
        draft_deadline = session.pending_draft.deadline if awaits_draft else None
        cohorts.begin_round(session.session_id, now, draft_deadline, is_prefill=session.rounds_on_verifier == 0)
        if awaits_draft:
            if task is not None and task.load is not None:
                cohorts.wait_for_draft_prefill(session.session_id, task.load.prefill_wait_s)
            session.enter(Phase.DRAFTING)
        else:
            session.ready_at = now
            session.enter(Phase.READY)

    def on_draft(self, session: Session, result: DraftResult, now: float) -> None:
        """Accept only the response to the latest draft request under the current lease."""
        lease = session.draft
        if isinstance(result.outcome, Candidates):
            if lease is not None and lease.candidates.receive(result.fence, result.outcome):
                lease.num_synced_tokens = max(lease.num_synced_tokens, result.fence.base_len)
            return
        if lease is None or not session.pending_draft.expects(result.fence) or result.fence.lease_epoch != lease.epoch:
            self._state.counters.ignored_messages += 1
            self._count_late_drafts(result.outcome)
            return
        prefill_s = min(result.prefill_us / 1e6, now - session.pending_draft.started_at)
        elapsed_s = session.pending_draft.finish(now, prefill_s)
        worker = self._state.workers.draft_workers.get(lease.worker)
        if worker is not None and session.pending_draft.on_time:
            worker.breaker.record_success()
        waited = session.phase is Phase.DRAFTING
        if waited:
            assert session.verifier is not None, "a session drafts only while a verifier holds it"
            self._state.cohorts[session.verifier.worker].draft_s.add(elapsed_s)
        if isinstance(result.outcome, Resync):
            self._state.counters.draft_resyncs += 1
            self._drafts.switch(session, now, release=False)
            return
        lease.num_synced_tokens = max(lease.num_synced_tokens, result.fence.base_len)
        lease.prefill_deferred = result.prefill_deferred
        if waited:
            session.draft_prefill_s = prefill_s
            session.network_us += network_us(elapsed_s + prefill_s, result.timing)
            self._state.finish_drafting(session, usable_proposal(session, lease, result.outcome), now)
        else:
            self._count_late_drafts(result.outcome)

    def expire_drafts(self, now: float) -> None:
        for cohorts in self._state.cohorts.values():
            for session_id in cohorts.expired(now):
                session = self._state.sessions[session_id]
                if session.phase is Phase.DRAFTING:  # an earlier miss in this loop may have moved it on
                    self._on_draft_timeout(session, now)

    def _on_draft_timeout(self, session: Session, now: float) -> None:
        session.missed_draft = True
        session.pending_draft.time_out()
        assert session.verifier is not None, "a session drafts only while a verifier holds it"
        self._state.cohorts[session.verifier.worker].draft_s.add(now - session.began_at)
        self._state.finish_drafting(session, EMPTY_PROPOSAL, now)
        self._drafts.timed_out(session, now)

    def _count_late_drafts(self, outcome: Proposal | Resync) -> None:
        if isinstance(outcome, Proposal):
            self._state.counters.late_draft_tokens += len(outcome.tokens)

    def dispatch(self, now: float) -> None:
        for address, cohorts in self._state.cohorts.items():
            for batch in cohorts.pop_due_batches(now):
                self._state.counters.verify_batches += 1
                self._state.counters.verify_batch_sessions += len(batch)
                sessions = [self._state.sessions[session_id] for session_id in batch]
                if not any(session.proposal.tokens and session.ahead is not AheadOutcome.HIT for session in sessions):
                    cohorts.draft_s.add(0.0)
                drafting = [session for session in sessions if session.num_requested_tokens]
                for session in drafting:
                    session.drafting_share = len(drafting) / len(sessions)
                self._state.actions.verifies[address] += [
                    self._start_verify(session, cohorts, now) for session in sessions
                ]

    @staticmethod
    def _start_verify(session: Session, cohorts: Cohorts, now: float) -> VerifyTask:
        assert session.verifier is not None, "a session is ready only while a verifier holds it"
        session.enter(Phase.VERIFYING)
        session.sent_at = now
        session.verify_fence = session.fence(session.verifier)
        feed = session.draft.feed if session.draft is not None else None
        disabled = session.draft is not None and session.draft.limits.model_disabled
        features_later = disabled or (session.controller is not None and not session.controller.speculates)
        is_auto = session.spec.speculation.mode is SpeculationMode.AUTO
        if feed is not None and is_auto:
            features_later = features_later or cohorts.costs.compute_bound
        return VerifyTask(session.verify_fence, session.proposal, session.trace, feed, features_later, is_auto)

    def on_verdict(self, session: Session, result: VerifyResult, now: float) -> None:
        if session.phase is not Phase.VERIFYING or result.fence != session.verify_fence:
            self._state.counters.ignored_messages += 1
            return
        outcome = result.outcome
        if isinstance(outcome, Resync):
            if outcome.reason is ResyncReason.STALE_LEASE:
                self._leases.fail(session, StaleLease(f"session {session.session_id} was taken over by a newer lease"))
            elif outcome.reason is ResyncReason.DEAD_END:
                self._leases.fail(session, dead_end(session.output_len))
            else:
                if outcome.reason is ResyncReason.FAILED:
                    assert session.verifier is not None, "a session is verified only while a verifier holds it"
                    session.failed_on.add(session.verifier.worker)
                self._verifiers.reopen(session, now)
        elif not _is_valid_verdict(outcome, session.proposal):
            self._verifiers.reopen(session, now)
        else:
            self._commit(session, outcome, result.timing, now)

    def _commit(self, session: Session, verdict: Verdict, timing: Timing, now: float) -> None:
        proposal = session.proposal
        by_verifier = verdict.drafter  # set if the verifier drafted the tokens itself
        drafted = len(proposal.tokens) + (verdict.verify_len if by_verifier else 0)
        committed = Committed(
            index=session.output_len,
            verdict=verdict,
            round_id=session.round_id,
            lease_epoch=session.epoch,
            drafted=drafted,
            drafter=by_verifier or proposal.drafter,
            proposer_model_id=by_verifier or proposal.proposer_model_id,
            confidence=() if by_verifier else proposal.confidence,
        )
        session.tokens.extend(verdict.tokens)
        session.digest.extend(verdict.tokens)
        session.stats.add(verdict, drafted, session.missed_draft)
        session.num_reopens = 0
        session.refused_by.clear()
        session.rounds_on_verifier += 1
        self._state.actions.events.append((session.session_id, committed))
        self._records.round_committed(session, committed, timing, now)
        self._update_estimates(session, verdict, network_us(now - session.sent_at, timing) / 1e6)
        if verdict.finish is None:
            self.begin(session, now)
            return
        self._state.counters.answers_completed += 1
        completed = Completed(
            finish=verdict.finish,
            prompt_tokens=len(session.spec.prompt),
            completion_tokens=session.output_len,
            stats=session.stats,
            waits=session.waits,
        )
        self._state.actions.events.append((session.session_id, completed))
        self._leases.end(session)

    def _update_estimates(self, session: Session, verdict: Verdict, verify_network_s: float) -> None:
        assert session.verifier is not None, "a session is verified only while a verifier holds it"
        cohorts = self._state.cohorts[session.verifier.worker]
        cohorts.network_s.add(verify_network_s)
        is_auto = session.spec.speculation.mode is SpeculationMode.AUTO
        if session.controller is None or not session.num_requested_tokens or not is_auto:
            return
        # The verifier's own drafts say nothing about the drafter.
        verified, accepted = (0, 0) if verdict.drafter else (verdict.verify_len, verdict.accepted)
        wait_s = session.ready_at - session.began_at - session.draft_prefill_s
        drafted = DraftedRound(
            wait_s=wait_s,
            verified=verified + verdict.verified_leaves,
            accepted=accepted,
            prefill=prefill_state(session, self._state.workers),
            prefill_s=session.draft_prefill_s,
            drafting_share=session.drafting_share,
        )
        session.controller.observe(drafted, cohorts.costs)
        if verified:
            proposal, last = session.proposal, min(accepted, len(verdict.tokens)) - 1
            accepted -= last >= 0 and verdict.tokens[last] != proposal.tokens[last]  # a leaf, not the chain's token
            self._calibration[proposal.drafter].add(proposal.confidence, verified, accepted)


def _is_valid_verdict(verdict: Verdict, proposal: Proposal) -> bool:
    """Check a verdict against its proposal. An empty verdict is invalid, since it could be retried forever."""
    fits = bool(verdict.drafter) or verdict.verify_len <= len(proposal.tokens)
    return fits and len(verdict.tokens) <= verdict.verify_len + 1 and bool(verdict.tokens or verdict.finish)
