"""Requests a session's drafts, receives them, and learns what they gained.

A session with a fixed K waits for a proposal in every round. The others follow the mode of their verifier and drafter
(see ``speculation.controller``).

A round that waits for drafts does so for a few steps at most. After a missed deadline, or while the draft worker's
circuit breaker is open, no round waits until a response is on time again. A slow draft worker therefore costs a session
one deadline in total.
"""

from collections import defaultdict

from paceline.common.types.messages import (
    HEAD,
    NGRAM,
    STILL_HELD,
    DraftResult,
    DraftTask,
    Proposal,
    Resync,
    TokenSource,
)
from paceline.common.types.requests import Committed
from paceline.common.types.workers import DrafterInfo
from paceline.router.rounds.drafts.placement import DraftPlacement
from paceline.router.rounds.drafts.requests import cancel_ahead, request_ahead, request_drafts, usable_proposal
from paceline.router.rounds.drafts.usable_modes import mode_choice
from paceline.router.rounds.records import network_us
from paceline.router.rounds.sessions.lease import Lease
from paceline.router.rounds.sessions.session import Phase, Session
from paceline.router.rounds.shared_state import RoundsState
from paceline.router.rounds.workers.cohorts import Cohorts
from paceline.speculation.calibration import RunningCalibration
from paceline.speculation.controller import Mode, ModeController
from paceline.speculation.steering import LOOKUP_MODELS

_OWN_DRAFTERS = HEAD, NGRAM
_PLAIN = Mode.PLAIN  # looking up an enum's member costs as much as a call


class DraftCoordinator:
    def __init__(self, state: RoundsState, placement: DraftPlacement) -> None:
        self._state = state
        self._placement = placement
        self._calibration: dict[str, RunningCalibration] = defaultdict(RunningCalibration)  # by drafter

    def calibration_errors(self) -> tuple[tuple[str, float], ...]:
        errors = ((drafter, calibration.error) for drafter, calibration in self._calibration.items())
        return tuple((drafter, error) for drafter, error in errors if error is not None)

    def is_due(self, session: Session, now: float) -> bool:
        """Whether to call ``request`` for a round that the verifier began by itself. Most need no draft request."""
        slot = session.slot
        if len(session.tokens) >= slot.opens_at_len:
            return True
        if slot.choice is None:
            return slot.waits or session.draft is not None
        if slot.mode is not slot.choice.mode:
            return True
        if slot.ahead_since_round:
            return now >= slot.renew_ahead_at
        return slot.mode is not _PLAIN or session.prediction_watch is not None

    def request(self, session: Session, verifier: str, now: float) -> DraftTask | None:
        """Request drafts if they are due, and decide whether the session and its batch wait for drafts from now on."""
        if (call := session.slot.call).is_silent(now):
            call.time_out()
            session.slot.stop_drafting_ahead()
            self._placement.timed_out(session, call.unanswered_since, now)
        if len(session.tokens) >= session.slot.opens_at_len:
            self._placement.open_deferred(session, now)
        state = self._state
        lease = session.draft
        cohorts = state.cohorts[verifier]
        if lease is None:
            _stop_waiting(session, cohorts)
            return None
        previous_mode = session.slot.mode
        mode = self._follow_choice(session, lease, verifier) if session.is_auto else Mode.WAITING
        if mode is Mode.PLAIN or not lease.limits.max_k:
            _stop_waiting(session, cohorts)
            task = cancel_ahead(session, lease) if session.slot.end_standing_request() else None
        elif mode is Mode.AHEAD and self._responds(session, lease):
            _stop_waiting(session, cohorts)
            task = request_ahead(session, cohorts, state.workers, state.policy, now)
        else:
            # After a plain round the verifier still holds back the context features, so drafts begin with the next.
            task = None if previous_mode is Mode.PLAIN else self._request_proposal(session, lease, cohorts, now)
            session.slot.set_waiting(session.slot.is_awaited or self._will_wait(session, lease))
            shares_processor = state.workers.share_processor(verifier, lease.worker)
            holds = _holds_batch(session, lease, cohorts, shares_processor=shares_processor)
            cohorts.set_holding(session.session_id, holds)
        if task is not None:
            state.actions.drafts[lease.worker].append(task)
        return task

    def _follow_choice(self, session: Session, lease: Lease, verifier: str) -> Mode:
        assert lease.drafter is not None, "every draft lease has a drafter"
        choice = session.slot.choice
        is_new = choice is None
        if choice is None or session.rounds_on_verifier == 1:  # the load may have changed during its prefill
            choice = mode_choice(session, lease.worker, lease.drafter, self._state)
        if choice.controller.mode is Mode.PLAIN:
            may_repeat = is_new and _tries_every_request(choice.controller, lease.drafter)
            watch = session.prediction_watch
            if may_repeat or (watch is not None and watch.reached(session.tokens)):
                choice.controller.retry()
                self._state.modes[verifier].update(choice)
        session.slot.follow(choice)
        return choice.mode

    def _request_proposal(self, session: Session, lease: Lease, cohorts: Cohorts, now: float) -> DraftTask | None:
        had_standing_request = session.slot.end_standing_request()
        task = request_drafts(session, cohorts, self._state.workers, self._state.policy, now)
        if had_standing_request and task is None:
            task = cancel_ahead(session, lease)
        return task

    def _responds(self, session: Session, lease: Lease) -> bool:
        is_on_time = session.slot.call.on_time or session.slot.ahead_since_round > 0  # a slow renewal delays nothing
        return is_on_time and self._state.workers.draft_workers[lease.worker].breaker.closed

    def _will_wait(self, session: Session, lease: Lease) -> bool:
        """Predict whether the next round waits. In ``auto`` mode, the draft lease must open during the prefill."""
        is_open = bool(lease.incarnation) or not session.rounds_on_verifier or not session.is_auto
        return is_open and self._responds(session, lease)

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
            self._placement.switch(session, now, release=result.outcome.reason in STILL_HELD)
            return
        lease.record_reply(result.fence.base_len, prefill_deferred=result.prefill_deferred)
        if waited:
            session.slot.fill(usable_proposal(session, lease, result.outcome), prefill_s)
            session.times.add_network_time(network_us(elapsed_s + prefill_s, result.timing))
            self._state.finish_drafting(session, now)
        else:
            self._count_late_drafts(result.outcome)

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

    def observe(self, session: Session, committed: Committed, tree_lease: Lease | None, cohorts: Cohorts) -> None:
        """Learn from a committed round. ``tree_lease`` is set if its drafts came from a tree."""
        verdict = committed.verdict
        if session.head is not None and session.rounds_on_verifier > 1:
            if not verdict.verify_len:  # the largest batches get no drafts
                session.head.observe(0)
            elif verdict.drafter in _OWN_DRAFTERS:
                if len(verdict.tokens) == verdict.accepted:  # the step goes on in the next round
                    return
                session.head.observe(session.stats.per_round_accepted[-1])
        slot = session.slot
        if session.pricing is None or not session.is_auto or not (slot.is_scored or slot.ahead_since_round):
            return
        if tree_lease is not None and tree_lease is not session.draft:  # the verdict crossed a recall
            return
        # The verifier's own drafts say nothing about the drafter.
        verified, accepted = (0, 0) if verdict.drafter else (verdict.verify_len, verdict.accepted)
        if slot.ahead_since_round:
            session.pricing.observe_ahead(verified, accepted)
        else:
            wait_s = session.times.ready_at - session.times.began_at - slot.prefill_s + cohorts.lockstep_s
            session.pricing.observe(verified, accepted, wait_s)
        if 0 < verified <= len(committed.confidence):
            self._calibration[committed.drafter].add(committed.confidence, verified, accepted)


def _tries_every_request(controller: ModeController, drafter: DrafterInfo) -> bool:
    """Lookups gain much or nothing, depending on the request, so earlier requests say little about the next."""
    if drafter.model_id not in LOOKUP_MODELS:
        return False
    if controller.modes[0] is not Mode.AHEAD:  # a trial of waiting would cost a short answer too much
        return False
    return controller.load == 1  # in a batch, requests begin so often that lookups would never rest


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
    # In ``auto`` mode, the measured speed of waiting includes the delay of the whole batch.
    return session.is_auto or shares_processor or _pays_for_batch(session, cohorts)


def _pays_for_batch(session: Session, cohorts: Cohorts) -> bool:
    """Whether the sessions with a fixed K, if all are like this one, gain more than the others lose by waiting."""
    accepted = (session.stats.by_source[TokenSource.ACCEPTED] + 1) / (session.stats.rounds + 1)
    wait_s, share = cohorts.draft_s.get(0.0) + cohorts.lockstep_s, session.slot.batch_share
    return wait_s * (1 - share) <= accepted * share * cohorts.costs.plain_step_s
