"""Requests a session's drafts, receives them, and learns what they gained.

A round that waits for drafts does so for a few steps at most. After a missed deadline, or while the draft worker's
circuit breaker is open, no round waits until a response is on time again. A slow draft worker therefore costs a session
one deadline in total. Drafts that no round waits for are *late*, and join a later round if they still fit.
"""

from __future__ import annotations

from collections import defaultdict

from paceline.router.rounds.cohorts import Cohorts
from paceline.router.rounds.credit import CreditGrants
from paceline.router.rounds.draft_placement import DraftPlacement
from paceline.router.rounds.draft_prefill import prefill_state
from paceline.router.rounds.draft_requests import request_drafts, usable_proposal
from paceline.router.rounds.records import network_us
from paceline.router.rounds.session import Lease, Phase, Session
from paceline.router.rounds.state import RoundsState
from paceline.speculation.calibration import RunningCalibration
from paceline.speculation.controller import DraftedRound, probe_interval
from paceline.speculation.late_draft import LateDraft
from paceline.types.facts import LateDraftScore
from paceline.types.messages import (
    EMPTY_PROPOSAL,
    HEAD,
    Candidates,
    DraftResult,
    DraftTask,
    Proposal,
    Resync,
    TokenSource,
    Verdict,
)

STREAM_TIMEOUT_S = 1.0  # for the next chunk


class Drafting:
    def __init__(self, state: RoundsState, placement: DraftPlacement, grants: CreditGrants) -> None:
        self._state = state
        self._placement = placement
        self._grants = grants
        self._calibration: dict[str, RunningCalibration] = defaultdict(RunningCalibration)  # by drafter

    def calibration_errors(self) -> tuple[tuple[str, float], ...]:
        errors = ((drafter, calibration.error) for drafter, calibration in self._calibration.items())
        return tuple((drafter, error) for drafter, error in errors if error is not None)

    def request(self, session: Session, verifier: str, now: float) -> DraftTask | None:
        """Request drafts if they are due, and decide whether the session and its batch wait for drafts from now on."""
        state, lease = self._state, session.draft
        cohorts = state.cohorts[verifier]
        task, waits, holds = None, False, False
        if lease is not None and session.controller is not None:
            cohorts.add_drafter(session.session_id)
            shared = state.workers.share_processor(verifier, lease.worker)
            must_wait = shared or lease.feed is not None or session.spec.sampling.rejects
            session.controller.uses_late_drafts = session.is_auto and cohorts.credit > 1 and not must_wait
            session.controller.may_stream = session.controller.uses_late_drafts and _may_stream(session, lease)
            session.controller.head = session.head
            is_tentative = session.controller.uses_late_drafts and not session.rounds_on_verifier
            if is_tentative:  # the load may grow during the prefill, so nobody else waits yet
                session.controller.update_load(len(cohorts) + 1)
            task = request_drafts(session, cohorts, state.workers, state.policy, now)
            if task is not None:
                state.actions.drafts[lease.worker].append(task)
            waits = session.num_requested_tokens > 0 or self._will_wait(session, lease, cohorts)
            # In ``auto`` mode, a session that waits is already charged for the delay of its whole batch.
            pays = waits and (session.is_auto or shared or _pays_for_batch(session, cohorts))
            holds = pays and not is_tentative and bool(lease.incarnation)  # a frozen draft worker opens nothing
        session.waits_for_drafts = waits
        cohorts.set_holding(session.session_id, holds)
        return task

    def _will_wait(self, session: Session, lease: Lease, cohorts: Cohorts) -> bool:
        """Predict whether the next round waits. In ``auto`` mode, the draft lease must open during the prefill."""
        is_open = bool(lease.incarnation) or not session.rounds_on_verifier or not session.is_auto
        responds = session.pending_draft.on_time and self._state.workers.draft_workers[lease.worker].breaker.closed
        if not (is_open and responds and lease.limits.max_k and session.controller):
            return False
        return not session.is_auto or (session.controller.speculates and not cohorts.costs.compute_bound)

    def on_result(self, session: Session, result: DraftResult, now: float) -> None:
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
            self._placement.switch(session, now, release=False)
            return
        lease.num_synced_tokens = max(lease.num_synced_tokens, result.fence.base_len)
        lease.prefill_deferred = result.prefill_deferred
        if waited:
            session.draft_prefill_s = prefill_s
            session.network_us += network_us(elapsed_s + prefill_s, result.timing)
            self._state.finish_drafting(session, usable_proposal(session, lease, result.outcome), now)
        else:
            if result.continues:
                session.pending_draft.start(result.fence, now, STREAM_TIMEOUT_S)
            position = result.fence.base_len
            draft = LateDraft(position, usable_proposal(session, lease, result.outcome, position))
            self._on_late(session, draft, elapsed_s, now)

    def expire(self, now: float) -> None:
        for cohorts in self._state.cohorts.values():
            for session_id in cohorts.expired(now):
                session = self._state.sessions[session_id]
                if session.phase is Phase.DRAFTING:  # an earlier miss in this loop may have moved it on
                    self._on_timeout(session, now)

    def _on_timeout(self, session: Session, now: float) -> None:
        session.missed_draft = True
        session.pending_draft.time_out()
        assert session.verifier is not None, "a session drafts only while a verifier holds it"
        self._state.cohorts[session.verifier.worker].draft_s.add(now - session.began_at)
        self._state.finish_drafting(session, EMPTY_PROPOSAL, now)
        self._placement.timed_out(session, now)

    def _count_late_drafts(self, outcome: Proposal | Resync) -> None:
        if isinstance(outcome, Proposal):
            self._state.counters.late_draft_tokens += len(outcome.tokens)

    def _on_late(self, session: Session, draft: LateDraft, elapsed_s: float, now: float) -> None:
        controller, verifier, earlier = session.controller, session.verifier, session.late_draft
        is_new = earlier is None or earlier.is_extended_by(draft)
        num_counted = len(earlier.proposal.tokens) if earlier and is_new else 0
        self._state.counters.late_draft_tokens += len(draft.proposal.tokens) - num_counted
        if not (controller and controller.uses_late_drafts and verifier and is_new):
            return
        session.late_draft = draft
        session.late_draft_s = elapsed_s + (session.late_draft_s if earlier else 0.0)
        cohorts, remainder = self._state.cohorts[verifier.worker], draft.remainder(session.tokens)
        if earlier is None and session.pending_draft.is_outstanding(now):
            controller.stats.first_chunk_s.add(elapsed_s + cohorts.lockstep_s)
        decodes_on = session.phase is Phase.VERIFYING and session.last_credited_round > session.round_id
        if _is_spent(session, draft, now):
            self._score_late(session, draft, cohorts)
            if decodes_on and session.on_credit and controller.streams and len(session.tokens) > draft.position:
                self.request(session, verifier.worker, now)
        elif decodes_on and len(remainder.tokens) > 1:  # the running step already samples the first
            self._grants.forward(session, cohorts, remainder)

    def _score_late(self, session: Session, draft: LateDraft, cohorts: Cohorts) -> None:
        assert session.controller is not None, "a session with drafts has a controller"
        session.late_draft = None
        session.pending_draft.abandon()
        wait_s = session.late_draft_s + cohorts.lockstep_s
        num_drafts, num_matching = len(draft.proposal.tokens), draft.num_matching(session.tokens)
        if num_drafts:
            score = LateDraftScore(draft.proposal.drafter, num_matching, draft.is_refuted(session.tokens))
            session.late_scores += (score,)
        if session.head is not None:
            num_drafts = min(num_drafts, session.model.max_draft_tokens)
        drafted = DraftedRound(
            wait_s,
            num_drafts,
            min(num_drafts, num_matching),
            accepted_later=max(0, num_matching - num_drafts),
            drafting_share=cohorts.share_with_drafter,
        )
        interval = session.controller.observe_late(drafted, cohorts.costs)
        if not interval or session.controller.speculates:
            session.next_draft_round = 0
        elif interval > probe_interval(cohorts.costs):  # the usual interval was set with the request
            session.next_draft_round = session.round_id + interval

    def observe(self, session: Session, verdict: Verdict, cohorts: Cohorts, now: float) -> None:
        """Learn from a committed round."""
        is_heads_turn = verdict.drafter == HEAD or not verdict.verify_len  # the largest batches get no drafts
        if session.head is not None and is_heads_turn and session.rounds_on_verifier > 1:
            session.head.observe(verdict.accepted)
        if (late := session.late_draft) is not None and _is_spent(session, late, now):
            self._score_late(session, late, cohorts)
        if session.controller is None or not session.num_requested_tokens or not session.is_auto:
            return
        # The verifier's own drafts say nothing about the drafter.
        verified, accepted = (0, 0) if verdict.drafter else (verdict.verify_len, verdict.accepted)
        wait_s = session.ready_at - session.began_at - session.draft_prefill_s + cohorts.lockstep_s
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


def _is_spent(session: Session, draft: LateDraft, now: float) -> bool:
    """Whether no part of a late draft can be used any more. The next chunk of a stream may overtake the text again."""
    has_ended = len(session.tokens) >= draft.position + len(draft.proposal.tokens)
    return draft.is_refuted(session.tokens) or (has_ended and not session.pending_draft.is_outstanding(now))


def _may_stream(session: Session, lease: Lease) -> bool:
    """A stream would exceed a draft length that the client or a guardrail set, and fall behind a head."""
    is_limited = session.spec.speculation.max_draft_tokens is not None or bool(lease.limits.by_proposer)
    return lease.drafter is not None and lease.drafter.drafts_ahead and not is_limited and session.head is None


def _pays_for_batch(session: Session, cohorts: Cohorts) -> bool:
    """Whether the sessions with a fixed K, if all are like this one, gain more than the others lose by waiting."""
    accepted = (session.stats.by_source[TokenSource.ACCEPTED] + 1) / (session.stats.rounds + 1)
    wait_s, share = cohorts.draft_s.get(0.0) + cohorts.lockstep_s, session.drafting_share
    return wait_s * (1 - share) <= accepted * share * cohorts.costs.plain_step_s
