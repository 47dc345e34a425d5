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

from collections.abc import Sequence

from paceline.common.types.draft_tree import FRACTIONS
from paceline.common.types.errors import StaleLease, dead_end
from paceline.common.types.facts import AheadOutcome, RoundFact, VerifierChange
from paceline.common.types.messages import (
    HEAD,
    NGRAM,
    STILL_HELD,
    Fence,
    Finish,
    Resync,
    ResyncReason,
    Verdict,
    VerifyResult,
)
from paceline.common.types.requests import Committed, Completed
from paceline.router.rounds.credit import CreditGrants
from paceline.router.rounds.drafts.drafting import DraftCoordinator
from paceline.router.rounds.leasing import Leasing
from paceline.router.rounds.records import RoundRecords, network_us
from paceline.router.rounds.sessions.lease import Lease
from paceline.router.rounds.sessions.session import Phase, Session
from paceline.router.rounds.shared_state import RoundsState
from paceline.router.rounds.verifier_placement import VerifierPlacement

# Looking up an enum's member costs as much as a call.
_VERIFYING = Phase.VERIFYING
_HIT = AheadOutcome.HIT
_MISS = AheadOutcome.MISS
_ABSENT = AheadOutcome.ABSENT
_unpack_fraction = list(FRACTIONS).__getitem__


class RoundLoop:
    def __init__(
        self,
        state: RoundsState,
        records: RoundRecords,
        leases: Leasing,
        verifiers: VerifierPlacement,
        *,
        drafting: DraftCoordinator,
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
            self._state.workers.verifiers[session.verifier.worker].load.cancel_prefill(session.session_id)
            session.enter(Phase.PAUSED)
            return
        session.begin_round(now, traced=self._records.traced)
        session.record_pairing(session.verifier, session.draft)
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

    def commit_step(self, results: Sequence[VerifyResult], now: float) -> list[RoundFact]:  # noqa: C901, PLR0912, PLR0915
        """Commit one step of a verifier. An ordinary round takes no other path through the router's core."""
        state = self._state
        events = state.actions.events
        facts = self._records.facts
        traced = self._records.traced
        for result in results:
            session = state.sessions.get(result.fence.session_id)
            if session is None or session.phase is not _VERIFYING or session.verifier is None:
                state.counters.ignored_messages += 1
                continue
            verifier = session.verifier
            verdict = result.outcome
            slot = session.slot
            try:
                # Check the lease, the round and the position.
                if not session.expects(result.fence, verifier):
                    self._on_other_round(session, verifier, result.fence, now)
                    continue
                if isinstance(verdict, Resync):
                    self._on_resync(session, verifier, verdict.reason, now)
                    continue

                # Find out whose drafts were verified.
                tree_lease = slot.lease_of_tree(verdict) if verdict.tree_id else None
                if tree_lease is not None:
                    drafted = verdict.verify_len
                    drafter, model_id = verdict.proposer
                    confidence = tuple(map(_unpack_fraction, verdict.confidences))
                elif verdict.drafter:
                    drafter = verdict.drafter
                    drafted, model_id = _verifiers_own_drafts(session, verdict)
                    confidence = ()
                else:
                    drafted = len(slot.proposal.tokens)
                    drafter = slot.proposal.drafter
                    model_id = slot.proposal.proposer_model_id
                    confidence = slot.proposal.confidence
                fits_drafts = len(verdict.tokens) - 1 <= verdict.verify_len <= drafted
                if not fits_drafts or not (verdict.tokens or verdict.finish):  # an empty one could repeat forever
                    self._verifiers.reopen(session, now, release=True)
                    continue

                # Commit the tokens, and queue them for the client.
                index = session.commit(verdict, drafted)
                committed = Committed(
                    index, verdict, session.round_id, session.epoch, drafted, drafter, model_id, confidence
                )
                events.append((session.session_id, committed))

                # Learn what the drafts gained.
                cohorts = state.cohorts[verifier.worker]
                if not session.on_credit:
                    round_trip_us = network_us(now - session.times.sent_at, result.timing)
                    session.times.add_network_time(round_trip_us)
                    cohorts.network_s.add(round_trip_us / 1e6)
                self._drafting.observe(session, committed, tree_lease, cohorts)

                # Describe the round for metrics, traces and the audit log.
                draft = tree_lease or session.draft
                if session.on_credit or tree_lease is not None:
                    session.record_pairing(verifier, draft)
                fact = RoundFact(session.session_id, session.trace, session.round_id, committed)
                fact.pairing = session.pairing
                fact.verifier = verifier.worker
                fact.expected_cached_tokens = verifier.expected_cached_tokens
                fact.draft_worker = draft.worker if draft else ""
                fact.missed_draft = slot.is_missed
                fact.is_crowded = cohorts.is_crowded
                if slot.ahead_since_round and verdict.drafter != NGRAM:
                    fact.ahead = _HIT if tree_lease else _MISS if slot.has_tree(len(session.tokens)) else _ABSENT
                if tree_lease:
                    fact.hidden_draft_us = slot.draft_step_us * drafted
                    slot.record_copying(session.round_id)
                if slot.sample:
                    fact.late_score = slot.score_sample(session.tokens)
                if session.rounds_on_verifier == 1:
                    attempts = session.attempts
                    fact.placement = VerifierChange(attempts.failover, result.timing, attempts.left_verifier)
                    if session.stats.rounds == 1:
                        session.queue_time.record_first_round(session.times, result.timing)
                    computed = None if index else len(session.spec.prompt) - verdict.cached
                    state.workers.verifiers[verifier.worker].load.end_prefill(session.session_id, computed, now)
                fact.lasted_s, fact.since_s, fact.waits = session.times.commit(now)
                facts.append(fact)

                # End the output, begin the next round, or follow the verifier into the one that it began on credit.
                if verdict.finish is not None:
                    self._complete(session, verdict.finish)
                elif not result.continues:
                    self.begin(session, now)
                else:
                    if not session.on_credit:
                        cohorts.decode_on_credit(session.session_id)
                    session.continue_on_credit(traced)
                    if self._drafting.is_due(session, now):
                        self._drafting.request(session, verifier.worker, now)
                    if session.round_id >= session.credit.renewal_round or slot.waits or session.backpressured:
                        self._grants.review(session, cohorts)
            except Exception:  # noqa: BLE001  # it must not affect the step's other sessions
                self._leases.fail_unexpectedly(session.session_id)
        self._records.report(self._leases.fail_unexpectedly)
        return facts

    def _on_other_round(self, session: Session, verifier: Lease, fence: Fence, now: float) -> None:
        self._state.counters.ignored_messages += 1
        is_this_lease = (fence.incarnation, fence.lease_epoch) == (verifier.incarnation, verifier.epoch)
        if is_this_lease and session.round_id <= fence.round_id <= session.credit.max_round:
            # A verdict was lost, or the verifier has another text.
            self._verifiers.reopen(session, now, release=True)

    def _on_resync(self, session: Session, verifier: Lease, reason: ResyncReason, now: float) -> None:
        if reason is ResyncReason.STALE_LEASE:
            self._leases.fail(session, StaleLease(f"session {session.session_id} was taken over by a newer lease"))
        elif reason is ResyncReason.DEAD_END:
            self._leases.fail(session, dead_end(session.output_len))
        else:
            if reason is ResyncReason.FAILED:
                session.attempts.failed_on.add(verifier.worker)
            self._verifiers.reopen(session, now, release=reason in STILL_HELD)

    def _complete(self, session: Session, finish: Finish) -> None:
        self._state.counters.answers_completed += 1
        completed = Completed(
            finish=finish,
            prompt_tokens=len(session.spec.prompt),
            completion_tokens=session.output_len,
            stats=session.stats,
            waits=session.times.totals(self._state.router_us_per_session),
        )
        self._state.actions.events.append((session.session_id, completed))
        self._leases.end(session)


def _verifiers_own_drafts(session: Session, verdict: Verdict) -> tuple[int, str]:
    """Return the number of drafts and their model id, for a round that a head, its lookup or a grammar drafted."""
    if verdict.drafter == HEAD and session.model.head is not None:
        return verdict.verify_len, session.model.head.model_id
    return len(session.slot.proposal.tokens) + verdict.verify_len, verdict.drafter
