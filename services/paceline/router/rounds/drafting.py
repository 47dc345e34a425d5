"""Requests a session's drafts, receives them, and learns what they gained.

A draft model with its own processor drafts ahead, and no round waits for it. Other drafters reply to each request with
a proposal. If no round waits for that, it goes to the verifier's buffer as a tree with one path.

A round that waits for drafts does so for a few steps at most. After a missed deadline, or while the draft worker's
circuit breaker is open, no round waits until a response is on time again. A slow draft worker therefore costs a session
one deadline in total.
"""

from __future__ import annotations

from collections import defaultdict

from paceline.router.rounds.cohorts import Cohorts
from paceline.router.rounds.draft_placement import DraftPlacement
from paceline.router.rounds.draft_prefill import prefill_state
from paceline.router.rounds.draft_requests import cancel_ahead, request_ahead, request_drafts, usable_proposal
from paceline.router.rounds.draft_slot import Probe
from paceline.router.rounds.lease import Lease
from paceline.router.rounds.records import network_us
from paceline.router.rounds.relay import Relay
from paceline.router.rounds.session import Phase, Session
from paceline.router.rounds.state import RoundsState
from paceline.speculation.calibration import RunningCalibration
from paceline.speculation.controller import DraftedRound, SpeculationController, probe_interval
from paceline.types.draft_tree import DraftTree, Paths
from paceline.types.messages import (
    HEAD,
    DraftResult,
    DraftTask,
    Proposal,
    Resync,
    TokenSource,
)
from paceline.types.requests import Committed


class Drafting:
    def __init__(self, state: RoundsState, placement: DraftPlacement, relay: Relay) -> None:
        self._state = state
        self._placement = placement
        self._relay = relay
        self._calibration: dict[str, RunningCalibration] = defaultdict(RunningCalibration)  # by drafter

    def calibration_errors(self) -> tuple[tuple[str, float], ...]:
        errors = ((drafter, calibration.error) for drafter, calibration in self._calibration.items())
        return tuple((drafter, error) for drafter, error in errors if error is not None)

    def is_due(self, session: Session, now: float) -> bool:
        """Whether to call ``request`` for a round that the verifier began by itself. Most need no draft request."""
        slot = session.slot
        if slot.ahead_since_round:
            return now >= slot.renew_ahead_at
        if slot.waits:
            return True
        if session.draft is None:
            return False
        return session.round_id >= slot.next_request_round or session.prediction_watch is not None

    def request(self, session: Session, verifier: str, now: float) -> DraftTask | None:
        """Request drafts if they are due, and decide whether the session and its batch wait for drafts from now on."""
        if (call := session.slot.call).is_silent(now):
            call.time_out()
            session.slot.stop_drafting_ahead()
            self._placement.timed_out(session, call.unanswered_since, now)
        state, lease, controller = self._state, session.draft, session.controller
        cohorts = state.cohorts[verifier]
        if lease is None or controller is None:
            _stop_waiting(session, cohorts)
            return None
        cohorts.add_drafter(session.session_id)
        shares_processor = state.workers.share_processor(verifier, lease.worker)
        can_decode_on = _can_decode_on(session, lease, cohorts)
        controller.configure(has_buffer=can_decode_on and not shares_processor, head=session.head)
        if controller.has_buffer and not session.rounds_on_verifier:
            controller.update_load(len(cohorts) + 1)
        may_use_trees = can_decode_on and self._can_draft_ahead(session, lease, verifier)
        if may_use_trees and self._prefers_trees(controller, cohorts, now):
            _stop_waiting(session, cohorts)
            task = request_ahead(session, cohorts, state.workers, state.policy, now)
        else:
            task = self._request_proposal(session, lease, cohorts, now)
            holds = _holds_batch(session, lease, cohorts, shares_processor=shares_processor)
            cohorts.set_holding(session.session_id, holds)
        if task is not None:
            state.actions.drafts[lease.worker].append(task)
        return task

    def _prefers_trees(self, controller: SpeculationController, cohorts: Cohorts, now: float) -> bool:
        if self._state.policy.draft_ahead == "auto" and controller.is_waiting_cheap(cohorts.costs, cohorts.lockstep_s):
            return False
        return controller.gains_ahead(cohorts.costs.batch_size, now)

    def _can_draft_ahead(self, session: Session, lease: Lease, verifier: str) -> bool:
        state = self._state
        if lease.drafter is None or not lease.drafter.drafts_ahead:
            return False
        if lease.limits.model_disabled or not lease.limits.max_k:
            return False
        if session.head is not None or state.cohorts[verifier].costs.compute_bound:
            return False
        if not state.workers.draft_workers[lease.worker].breaker.closed:
            return False
        if not (session.slot.call.on_time or session.slot.ahead_since_round):  # a slow renewal delays nothing
            return False
        return state.workers.may_draft_ahead(state.policy.draft_ahead, verifier, lease.worker)

    def _request_proposal(self, session: Session, lease: Lease, cohorts: Cohorts, now: float) -> DraftTask | None:
        slot = session.slot
        slot.stop_drafting_ahead()
        task = request_drafts(session, cohorts, self._state.workers, self._state.policy, now)
        if slot.end_standing_request() and task is None:
            task = cancel_ahead(session, lease)
        slot.set_waiting(slot.is_awaited or self._will_wait(session, lease, cohorts))
        return task

    def _responds(self, session: Session, lease: Lease) -> bool:
        return session.slot.call.on_time and self._state.workers.draft_workers[lease.worker].breaker.closed

    def _will_wait(self, session: Session, lease: Lease, cohorts: Cohorts) -> bool:
        """Predict whether the next round waits. In ``auto`` mode, the draft lease must open during the prefill."""
        is_open = bool(lease.incarnation) or not session.rounds_on_verifier or not session.is_auto
        if not (is_open and self._responds(session, lease) and lease.limits.max_k and session.controller):
            return False
        return not session.is_auto or (session.controller.speculates and not cohorts.costs.compute_bound)

    def on_result(self, session: Session, result: DraftResult, now: float) -> None:
        """Accept only the response to the latest draft request under the current lease."""
        lease = session.draft
        if lease is None or not session.slot.call.expects(result.fence) or result.fence.lease_epoch != lease.epoch:
            self._state.counters.ignored_messages += 1
            self._count_late_drafts(result.outcome)
            return
        prefill_s = min(result.prefill_us / 1e6, now - session.slot.call.started_at)
        elapsed_s = session.slot.call.finish(now, prefill_s)
        worker = self._state.workers.draft_workers.get(lease.worker)
        if worker is not None and session.slot.call.on_time:
            worker.breaker.record_success()
        waited = session.phase is Phase.DRAFTING
        if waited:
            assert session.verifier is not None, "a session drafts only while a verifier holds it"
            self._state.cohorts[session.verifier.worker].draft_s.add(elapsed_s)
        if isinstance(result.outcome, Resync):
            self._state.counters.draft_resyncs += 1
            self._placement.switch(session, now, release=False)
            return
        lease.record_reply(result.fence.base_len, prefill_deferred=result.prefill_deferred)
        if waited:
            session.slot.fill(usable_proposal(session, lease, result.outcome), prefill_s)
            session.times.add_network_time(network_us(elapsed_s + prefill_s, result.timing))
            self._state.finish_drafting(session, now)
        elif not session.slot.ahead_since_round:
            position = result.fence.base_len
            proposal = usable_proposal(session, lease, result.outcome, position)
            self._on_unawaited(session, lease, Probe(position, proposal, elapsed_s))

    def expire(self, now: float) -> None:
        for cohorts in self._state.cohorts.values():
            for session_id in cohorts.expired(now):
                session = self._state.sessions[session_id]
                if session.phase is Phase.DRAFTING:  # an earlier miss in this loop may have moved it on
                    self._on_timeout(session, now)

    def _on_timeout(self, session: Session, now: float) -> None:
        session.slot.miss_deadline()
        assert session.verifier is not None, "a session drafts only while a verifier holds it"
        self._state.cohorts[session.verifier.worker].draft_s.add(now - session.times.began_at)
        self._state.finish_drafting(session, now)
        self._placement.timed_out(session, session.slot.call.started_at, now)

    def _count_late_drafts(self, outcome: Proposal | Resync) -> None:
        if isinstance(outcome, Proposal):
            self._state.counters.late_draft_tokens += len(outcome.tokens)

    def _on_unawaited(self, session: Session, lease: Lease, probe: Probe) -> None:
        self._count_late_drafts(probe.proposal)
        if session.controller is None or not session.controller.has_buffer or session.verifier is None:
            return
        session.slot.begin_probe(probe)
        self._score_probe(session, probe, self._state.cohorts[session.verifier.worker])
        num_left = probe.position + len(probe.proposal.tokens) - len(session.tokens)
        if session.slot.probe is not None and num_left > 1:  # the running step already samples the first
            self._relay.send(session, lease, DraftTree(probe.position, (Paths.of(probe.proposal),)))

    def _score_probe(self, session: Session, probe: Probe, cohorts: Cohorts) -> None:
        assert session.controller is not None, "a session with drafts has a controller"
        score = probe.score(session.tokens)
        if score is None:
            return
        session.slot.end_probe(score)
        wait_s = probe.latency_s + cohorts.lockstep_s
        num_drafts = len(probe.proposal.tokens)
        num_matching = score.num_matching
        if session.head is not None:
            num_drafts = min(num_drafts, session.model.max_draft_tokens)
        drafted = DraftedRound(
            wait_s,
            num_drafts,
            min(num_drafts, num_matching),
            accepted_later=max(0, num_matching - num_drafts),
            drafting_share=cohorts.share_with_drafter,
        )
        interval = session.controller.observe_unawaited(drafted, cohorts.costs)
        if not interval or session.controller.speculates:
            session.slot.pause_until(0)
        elif interval > probe_interval(cohorts.costs):  # the usual interval was set with the request
            session.slot.pause_until(session.round_id + interval)

    def observe(self, session: Session, committed: Committed, tree_lease: Lease | None, cohorts: Cohorts) -> None:
        """Learn from a committed round. ``tree_lease`` is set if its drafts came from a tree."""
        verdict = committed.verdict
        if session.head is not None and session.rounds_on_verifier > 1:
            is_heads_turn = verdict.drafter == HEAD or not verdict.verify_len  # the largest batches get no drafts
            if is_heads_turn:
                session.head.observe(verdict.accepted)
        slot = session.slot
        if slot.probe is not None:
            self._score_probe(session, slot.probe, cohorts)
        if session.controller is None or not session.is_auto or not (slot.is_scored or slot.ahead_since_round):
            return
        if tree_lease is not None and tree_lease is not session.draft:  # the verdict crossed a recall
            return
        # The verifier's own drafts say nothing about the drafter.
        verified, accepted = (0, 0) if verdict.drafter else (verdict.verify_len, verdict.accepted)
        if slot.ahead_since_round:
            draft_step_us = 0 if tree_lease is None else slot.draft_step_us
            session.controller.observe_ahead(verified, accepted, draft_step_us / 1e6)
        else:
            drafted = DraftedRound(
                wait_s=session.times.ready_at - session.times.began_at - slot.prefill_s + cohorts.lockstep_s,
                verified=verified,
                accepted=accepted,
                prefill=prefill_state(session, self._state.workers),
                prefill_s=slot.prefill_s,
                drafting_share=slot.batch_share,
            )
            session.controller.observe(drafted, cohorts.costs)
        if 0 < verified <= len(committed.confidence):
            self._calibration[committed.drafter].add(committed.confidence, verified, accepted)


def _can_decode_on(session: Session, lease: Lease, cohorts: Cohorts) -> bool:
    """Whether the session can use drafts without waiting for them."""
    if not session.is_auto or session.spec.sampling.rejects:
        return False
    if lease.feed is not None:  # its drafter's input appears only with the verdict
        return False
    return session.model.has_draft_buffers and cohorts.credit > 1


def _stop_waiting(session: Session, cohorts: Cohorts) -> None:
    session.slot.set_waiting(waits=False)
    cohorts.set_holding(session.session_id, holding=False)


def _holds_batch(session: Session, lease: Lease, cohorts: Cohorts, *, shares_processor: bool) -> bool:
    """Whether the other sessions of the verifier shall wait for this one's drafts too."""
    if not session.slot.waits:
        return False
    if not session.rounds_on_verifier:  # it is prefilling, which can take many steps
        return False
    if not lease.incarnation:  # a frozen draft worker opens nothing
        return False
    # In ``auto`` mode, a session that waits is already charged for the delay of its whole batch.
    return session.is_auto or shares_processor or _pays_for_batch(session, cohorts)


def _pays_for_batch(session: Session, cohorts: Cohorts) -> bool:
    """Whether the sessions with a fixed K, if all are like this one, gain more than the others lose by waiting."""
    accepted = (session.stats.by_source[TokenSource.ACCEPTED] + 1) / (session.stats.rounds + 1)
    wait_s, share = cohorts.draft_s.get(0.0) + cohorts.lockstep_s, session.slot.batch_share
    return wait_s * (1 - share) <= accepted * share * cohorts.costs.plain_step_s
