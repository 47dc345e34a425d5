"""The router's sans-I/O state machine. It takes events with their time and produces ``Actions``.

A round is draft → verify → commit for one session. Rounds of many sessions are batched (see ``cohorts``).

             opened          begin: request drafts             drafts arrive or time out
    OPENING ───────▶ (begin) ───────────────────────▶ DRAFTING ─────────────────────────────▶ READY
       ▲              ▲  ├ no drafts to wait for, or they were drafted ahead ──────────────────▶ │
       │              │  ├ backpressure ─▶ PAUSED ─ client catches up ─▶ (begin)                 │ batch is
       │              │  └ verifier is draining, another has capacity ─▶ OPENING                 │ dispatched
       │ lost, resync │ verdict                                                                  │
       └──────────────┴────────────────── VERIFYING ◀────────────────────────────────────────────┘
                                              └ verdict with a finish ─▶ DONE ◀─ cancelled, error

A session has up to two leases. Without a verifier it is OPENING; without a draft worker it decodes without drafts.
Every open, on either side, takes the session's next epoch, which makes responses to earlier leases recognisable.
Output changes only on a verdict with the current round's fence. Late, duplicate and unknown messages are just counted.

Drafts have a deadline of a few steps, after which the round proceeds without them. Verdicts have only the request's
deadline, because a long step does not imply an unhealthy verifier. Instead, heartbeats list the sessions with a round
on the verifier, so a round lost in transit is detected and its session reopened.

    verifier   condition                        new sessions     existing sessions
    up                                          yes              stay
    cordoned   registry lists it as draining    as last resort   stay
    suspect    heartbeat timeout                as last resort   move once another of their class has capacity
    draining   it reports that it is draining   no               move between rounds, once opened elsewhere in class
    down       connection lost                  no               reopen elsewhere, or wait for a verifier

A session considers only the verifiers whose capabilities cover its options, as if the others did not exist.
If all other verifiers refuse a session, it keeps running on the draining one. Draft workers are up, draining or down.
Sessions leave a draining one immediately, and a round that was waiting for its drafts proceeds without them.

This module never blocks, reads a clock or uses randomness, and an input takes time proportional to the sessions in it.
The drivers are ``router.driver`` (asyncio) and ``tests.sim`` (virtual time).
"""

from __future__ import annotations

import heapq
import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from functools import partial
from typing import TypeVar

from paceline.router.rounds.actions import Actions, Open, RoundObserver
from paceline.router.rounds.affinity import Affinity
from paceline.router.rounds.cohorts import Cohorts
from paceline.router.rounds.counters import LeaseState, RoundCounters
from paceline.router.rounds.draft_prefill import defers_prefill, prefill_state
from paceline.router.rounds.draft_requests import request_drafts, usable_proposal
from paceline.router.rounds.pending_draft import PendingDraft
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.session import Lease, Phase, Session, SessionSpec
from paceline.router.rounds.workers import KnownDraftWorker, KnownVerifier, Workers
from paceline.speculation.calibration import RunningCalibration
from paceline.speculation.controller import DraftedRound, DrafterStats, SpeculationController
from paceline.speculation.cost import CostCurve
from paceline.speculation.steering import DraftLimits, Scope, Steering
from paceline.types.errors import (
    DeadlineExceeded,
    InvalidRequest,
    Overloaded,
    PacelineError,
    StaleLease,
    Unavailable,
    dead_end,
    isolated_failure_error,
)
from paceline.types.facts import AheadOutcome, RoundFact
from paceline.types.features import Feed
from paceline.types.messages import (
    EMPTY_PROPOSAL,
    Candidates,
    DraftResult,
    Proposal,
    Resync,
    ResyncReason,
    SessionOpen,
    StepReport,
    Timing,
    Trace,
    Verdict,
    VerifyResult,
    VerifyTask,
)
from paceline.types.params import SpeculationMode
from paceline.types.requests import Committed, Completed, Started, Waits
from paceline.types.workers import DrafterInfo, DraftInfo, Release, Side, VerifierInfo

log = logging.getLogger(__name__)

ResultT = TypeVar("ResultT", DraftResult, VerifyResult)

MAX_REOPENS = 8  # a session fails after this many reopens without a committed token
MAX_FAILED_VERIFIERS = 2  # a session fails once its own step has failed on this many verifiers
FIRST_RETRY_S = 0.05
MAX_BACKOFF_DOUBLINGS = 16


def _no_clock() -> float:
    return 0.0


class Rounds:
    """Runs the rounds of all sessions of one router.

    Args:
        workers: the worker table, which this class keeps up to date.
        observers: called at the end of every round. Without observers no ``RoundFact`` is built.
        traced: whether an observer creates round spans, which then become the parents of the workers' spans.
        perf: a clock in seconds for measuring router overhead. The default measures nothing.
    """

    def __init__(
        self,
        policy: RoundPolicy,
        workers: Workers,
        *,
        observers: Sequence[RoundObserver] = (),
        traced: bool = True,
        perf: Callable[[], float] = _no_clock,
    ) -> None:
        self.policy = policy
        self.workers = workers
        self.sessions: dict[str, Session] = {}
        self._affinity = Affinity()
        self._steering = Steering()
        self.cohorts: dict[str, Cohorts] = {}  # by verifier
        self.counters = RoundCounters()
        self.perf = perf
        self._observers = observers
        self._traced = traced and bool(observers)
        self._actions = Actions()
        self._drafter_stats: dict[tuple[str, DrafterInfo], DrafterStats] = {}  # by target model and drafter
        self._calibration: dict[str, RunningCalibration] = defaultdict(RunningCalibration)  # by drafter
        # A heap. Timers are never cancelled: a stale one does nothing when it fires.
        self._timers: list[tuple[float, int, Callable[[float], None]]] = []
        self._timer_sequence = 0  # breaks ties, so that timers with equal times fire in creation order

    def take_actions(self) -> Actions:
        actions, self._actions = self._actions, Actions()
        return actions

    def leases(self) -> tuple[LeaseState, ...]:
        """Count the sessions of each pair of verifier and draft worker."""
        pairs: Counter[tuple[str, str]] = Counter()
        for session in self.sessions.values():
            if session.verifier is not None:
                pairs[session.verifier.worker, session.draft.worker if session.draft else ""] += 1
        return tuple(LeaseState(*pair, sessions) for pair, sessions in sorted(pairs.items()))

    def calibration_errors(self) -> tuple[tuple[str, float], ...]:
        errors = ((drafter, calibration.error) for drafter, calibration in self._calibration.items())
        return tuple((drafter, error) for drafter, error in errors if error is not None)

    def next_deadline(self) -> float | None:
        """Return when ``tick`` must next be called if no other input arrives."""
        times = [at for cohorts in self.cohorts.values() if (at := cohorts.next_deadline()) is not None]
        if self._timers:
            times.append(self._timers[0][0])
        return min(times, default=None)

    # Clients --------------------------------------------------------------------------------------------------------

    def submit(self, spec: SessionSpec, model: VerifierInfo, now: float) -> None:
        """Start a session. Its events, or the error that ends it, appear in ``Actions.events``."""
        session = self.sessions[spec.session_id] = Session(spec, model)
        session.last_commit_at = now if spec.arrived_at is None else spec.arrived_at
        self.counters.answers_started += 1
        self._schedule(spec.deadline, partial(self._expire, spec.session_id, spec.deadline))
        self._place_on_verifier(session, now)
        if session.phase is not Phase.DONE:
            self._place_on_draft_worker(session, now)

    def cancel(self, session_id: str, now: float) -> None:
        session = self.sessions.get(session_id)
        if session is not None:
            self.counters.answers_cancelled += 1
            self._report_lost_round(session)
            self._end(session)
            self._dispatch(now)  # its cohort may have been waiting only for this session

    def set_backpressure(self, session_id: str, now: float, backpressured: bool) -> None:
        """Pause or resume a session. No round begins while its client has too much unread output."""
        session = self.sessions.get(session_id)
        if session is not None:
            session.backpressured = backpressured
            if not backpressured and session.phase is Phase.PAUSED:
                session.last_commit_at = now  # a pause caused by the client does not count as latency
                self._begin_round(session, now)
                self._dispatch(now)

    def _expire(self, session_id: str, deadline: float, now: float) -> None:
        session = self.sessions.get(session_id)
        if session is not None and session.spec.deadline == deadline:
            self._fail(session, DeadlineExceeded("the request did not complete before its deadline"))

    def _fail(self, session: Session, error: PacelineError) -> None:
        self.counters.answers_failed += 1
        self._actions.events.append((session.session_id, error))
        self._report_lost_round(session)
        self._end(session)

    def _end(self, session: Session) -> None:
        """Remove a session and release it on both workers."""
        del self.sessions[session.session_id]
        session.enter(Phase.DONE)
        self._release_draining_lease(session)
        for side in Side:
            lease = session.lease(side)
            if lease is not None:
                self._drop_lease(session, side, release=bool(lease.incarnation))  # ``opened`` releases a pending open

    # Workers --------------------------------------------------------------------------------------------------------

    def verifier_up(self, address: str, info: VerifierInfo, router_id: str, now: float) -> None:
        """Register a new connection to a verifier. ``router_id`` identifies the connection."""
        self.verifier_down(address, now)
        self.workers.verifier_up(address, info, router_id, now)
        self.cohorts[address] = Cohorts(
            draft_deadline_s=self.policy.draft_deadline_s,
            fixed_count=self.policy.cohorts,
            curve=CostCurve(info.cost_curve),
        )
        self._check_health(address, router_id, now)
        for session in [session for session in self.sessions.values() if session.verifier is None]:
            session.refused_by.discard(address)
            self._place_on_verifier(session, now)
        for other in self.workers.verifiers.values():
            self._evacuate(other, now)

    def draft_worker_up(self, address: str, info: DraftInfo, router_id: str, now: float) -> None:
        self.draft_worker_down(address, now)
        self.workers.draft_worker_up(address, info, router_id)
        for session in [session for session in self.sessions.values() if session.draft is None]:
            self._place_on_draft_worker(session, now)

    def verifier_down(self, address: str, now: float) -> None:
        lost = self.workers.down(Side.VERIFIER, address, now)
        self.counters.verifiers_lost += bool(lost)
        for session_id in sorted(lost):
            self._fail_over(self.sessions[session_id], now, "disconnected")

    def draft_worker_down(self, address: str, now: float) -> None:
        """Handle a lost connection to a draft worker. Its sessions run without drafts until they have another."""
        lost = self.workers.down(Side.DRAFT, address, now)
        self.counters.drafts_lost += bool(lost)
        for session_id in sorted(lost):
            self._switch_draft_worker(self.sessions[session_id], now, release=False)
        self._dispatch(now)

    def forget(self, side: Side, address: str) -> None:
        """Remove a worker that is down and no longer a member."""
        self.workers.forget(side, address)
        if side is Side.VERIFIER:
            self.cohorts.pop(address, None)

    def verifier_draining(self, address: str, now: float) -> None:
        """Mark a verifier as draining. Its sessions keep running there until another verifier has opened them."""
        verifier = self.workers.verifiers[address]
        verifier.draining = True
        self._evacuate(verifier, now)

    def draft_worker_draining(self, address: str, now: float) -> None:
        """Mark a draft worker as draining. Its sessions run without drafts until they have another."""
        worker = self.workers.draft_workers[address]
        worker.draining = True
        for session_id in sorted(worker.sessions):
            self._switch_draft_worker(self.sessions[session_id], now, release=True)
        self._dispatch(now)

    def heartbeat(self, address: str, session_ids: Collection[str], now: float, *, kv_held: int = 0) -> None:
        """Handle a heartbeat, which lists the sessions with a round on the verifier and the KV cache tokens in use.

        A round counts as lost only when two heartbeats omit it, because the first may predate the round's arrival.
        """
        verifier = self.workers.verifiers.get(address)
        if verifier is None:
            return
        previous_heartbeat_at = verifier.last_heartbeat_at
        verifier.last_seen_at = verifier.last_heartbeat_at = now
        verifier.kv_held = kv_held
        for session_id in sorted(verifier.sessions.difference(session_ids)):
            session = self.sessions[session_id]
            if session.phase is Phase.VERIFYING and session.sent_at < previous_heartbeat_at:
                self._reopen(session, now)

    def _check_health(self, address: str, router_id: str, now: float) -> None:
        """Check a verifier, and schedule the next check for the earliest time it could become suspect."""
        verifier = self.workers.verifiers.get(address)
        if verifier is None or not verifier.up or verifier.router_id != router_id:
            return
        self._evacuate(verifier, now)
        since = now if self._is_suspect(verifier, now) else verifier.last_seen_at
        self._schedule(since + self.policy.heartbeat_timeout_s, partial(self._check_health, address, router_id))

    def _is_suspect(self, verifier: KnownVerifier, now: float) -> bool:
        return now >= verifier.last_seen_at + self.policy.heartbeat_timeout_s

    def _evacuate(self, verifier: KnownVerifier, now: float) -> None:
        """Move all sessions off a suspect verifier, or paused sessions off a draining one, where capacity allows."""
        for session in [self.sessions[session_id] for session_id in sorted(verifier.sessions)]:
            if self._is_suspect(verifier, now):
                target = self._select_verifier(session, now)
                if target is not None and not self._is_suspect(target, now):
                    self._fail_over(session, now, "stopped sending heartbeats", release=True)
            elif verifier.draining and session.phase is Phase.PAUSED:
                self._begin_round(session, now)

    # Verifier placement -----------------------------------------------------------------------------------------------

    def _select_verifier(self, session: Session, now: float) -> KnownVerifier | None:
        return self.workers.select_verifier(
            session.model.model_id,
            session.numerics_class,
            session.max_seq_len,
            options=session.required_options,
            exclude=session.refused_by | session.failed_on,
            suspect_since=now - self.policy.heartbeat_timeout_s,
            cached_tokens=self._affinity.cached_tokens(session.prefix_hashes, session.spec.cached_tokens),
        )

    def _place_on_verifier(self, session: Session, now: float) -> None:
        """Open the session on the best verifier. If there is none, retry later or fail the session."""
        lease, session.draining_lease = session.draining_lease, None
        if lease is not None and (previous := self.workers.verifiers.get(lease.worker)) is not None and previous.up:
            self._abort_migration(session, lease, now)
            return
        error = self._fatal_error(session)
        if error is not None:
            self._fail(session, error)
            return
        verifier = self._select_verifier(session, now)
        if verifier is None:
            self._on_no_verifier(session, now)
            return
        cached_tokens = self._affinity.cached_tokens(session.prefix_hashes, session.spec.cached_tokens)
        if self.policy.affinity:
            self._affinity.record(session.prefix_hashes, verifier.address)
        session.verifier = self._open(session, verifier, "")
        session.verifier.expected_cached_tokens = cached_tokens.get(verifier.address, 0)

    def _fatal_error(self, session: Session) -> PacelineError | None:
        """Return the error that ends a session which must not be reopened even given capacity, or None."""
        failed = session.failed_on
        has_other = self.workers.has_other_verifier(
            session.model.model_id, session.numerics_class, session.max_seq_len, session.required_options, failed
        )
        if failed and (len(failed) >= MAX_FAILED_VERIFIERS or not has_other):
            return isolated_failure_error(session.output_len, len(failed))
        if session.num_reopens >= MAX_REOPENS:
            return session.placement_error or Unavailable(f"the session made no progress in {MAX_REOPENS} attempts")
        return None

    def _on_no_verifier(self, session: Session, now: float) -> None:
        """Retry or fail. A running request waits until its deadline, or for ``grace_s`` if no verifier is up."""
        model_id, options = session.model.model_id, session.required_options
        model_is_up = self.workers.serves(model_id, options)
        running = session.started or session.spec.lease_epoch > 0
        if session.unplaced_since is None:
            session.unplaced_since = now
        fail_fast = not running and (session.placement_error is None or isinstance(session.placement_error, Overloaded))
        if fail_fast or (not (running and model_is_up) and now - session.unplaced_since >= self.policy.grace_s):
            condition = "has free capacity" if model_is_up else "is up"
            capable = f" that supports {' and '.join(options)}" if options else ""
            message = f"no verifier of model {model_id!r}{capable} {condition}"
            self._fail(session, session.placement_error or Unavailable(message))
            return
        session.refused_by.clear()
        remaining_s = float("inf") if model_is_up else session.unplaced_since + self.policy.grace_s - now
        delay_s = min(self._backoff_s(session.verifier_retries), remaining_s)
        self._schedule_placement(session, Side.VERIFIER, now + delay_s)
        session.verifier_retries += 1

    def _fail_over(self, session: Session, now: float, reason: str, *, release: bool = False) -> None:
        """Move a session to another verifier. ``reason`` completes the error message "the verifier ..."."""
        session.placement_error = Unavailable(f"the verifier {reason}")
        self._report_lost_round(session)
        self._drop_lease(session, Side.VERIFIER, release=release)
        session.enter(Phase.OPENING)
        self._place_on_verifier(session, now)

    def _try_migrate(self, session: Session, lease: Lease, now: float) -> bool:
        """Between rounds, start migrating a session off a draining verifier. Returns False if it stays for now."""
        if not self.workers.verifiers[lease.worker].draining or now < session.next_migration_at:
            return False
        target = self._select_verifier(session, now)
        if target is None or target.info.numerics_class != session.numerics_class or self._is_suspect(target, now):
            if session.refused_by:  # all candidates refused: back off instead of retrying after every round
                session.next_migration_at = now + self.policy.retry_max_s
            return False
        self._drop_lease(session, Side.VERIFIER, release=False)
        session.enter(Phase.OPENING)
        session.draining_lease = lease
        session.verifier = self._open(session, target, "")
        return True

    def _abort_migration(self, session: Session, lease: Lease, now: float) -> None:
        """Continue on the draining verifier after a failed migration."""
        self.workers.verifiers[lease.worker].sessions.add(session.session_id)
        session.verifier = lease
        self._begin_round(session, now)
        self._dispatch(now)

    def _release_draining_lease(self, session: Session) -> None:
        if session.draining_lease is not None:
            lease, session.draining_lease = session.draining_lease, None
            self._actions.releases.append(Release(Side.VERIFIER, lease.worker, session.session_id, lease.epoch))

    def _reopen(self, session: Session, now: float) -> None:
        """Reopen a session, on any verifier, after its verifier lost it or got out of sync."""
        session.num_reopens += 1
        self.counters.verifier_resyncs += 1
        self._fail_over(session, now, "failed to continue the session")

    # Draft worker placement -------------------------------------------------------------------------------------------

    def _place_on_draft_worker(self, session: Session, now: float) -> None:
        """Open the session on a draft worker if it uses speculation. If none is available, retry later."""
        speculation = session.spec.speculation
        if speculation.mode is SpeculationMode.OFF or speculation.max_draft_tokens == 0:
            return
        found = self._select_drafter(session, session.spec.drafter)
        if found is None:
            self._schedule_placement(session, Side.DRAFT, now + self.policy.retry_max_s)
            return
        instead = self._limits(session, found[0].address, found[1]).fallback
        fallback = self._select_drafter(session, instead) if instead else None
        worker, drafter = fallback or found
        stats = self._drafter_stats.setdefault((session.model.model_id, drafter), DrafterStats())
        if session.controller is None or session.controller.stats is not stats:
            session.controller = SpeculationController(stats)
        session.pending_draft = PendingDraft()
        deferred = defers_prefill(session, worker.address, self.cohorts, self.workers)
        session.draft = self._open(session, worker, drafter.name, defer_prefill=deferred)
        session.draft.drafter = drafter
        session.draft.is_fallback = fallback is not None
        session.draft.limits = self._limits(session, worker.address, drafter)
        if drafter.needs_features:
            session.draft.feed = Feed(worker.address, worker.info.incarnation, session.epoch, drafter.projector)

    def _select_drafter(self, session: Session, name: str) -> tuple[KnownDraftWorker, DrafterInfo] | None:
        deprioritised = self._steering.deprioritised(session.session_id)
        return self.workers.select_drafter(self._model_of(session), name, deprioritised)

    def _limits(self, session: Session, address: str, drafter: DrafterInfo) -> DraftLimits:
        scope = Scope(drafter.model_id, session.model.model_id, session.spec.tenant, session.spec.domain)
        with_lookups = self.workers.draft_workers[address].info.has_lookups(drafter)
        return self._steering.limits(scope, with_lookups=with_lookups, with_prediction=bool(session.spec.prediction))

    def steer(self, steering: Steering, now: float) -> None:
        """Apply new guardrail decisions from each session's next round on, switching drafters where necessary."""
        if steering == self._steering:
            return
        self._steering = steering
        for session in self.sessions.values():
            lease = session.draft
            if lease is not None and lease.drafter is not None:
                lease.limits = self._limits(session, lease.worker, lease.drafter)
                deprioritised = lease.drafter.model_id in steering.deprioritised(session.session_id)
                if lease.is_fallback or deprioritised or lease.limits.fallback:
                    self._switch_draft_worker(session, now, release=True)
        self._dispatch(now)

    def _model_of(self, session: Session) -> VerifierInfo:
        """Return the info of the session's current or opening verifier, falling back to ``session.model``."""
        verifier = self.workers.verifiers.get(session.verifier.worker) if session.verifier else None
        return session.model if verifier is None else verifier.info

    def _switch_draft_worker(self, session: Session, now: float, *, release: bool) -> None:
        """Drop the draft lease and look for another draft worker. Rounds run without drafts meanwhile."""
        self._drop_lease(session, Side.DRAFT, release=release)
        if session.phase is Phase.DRAFTING:
            self._finish_drafting(session, EMPTY_PROPOSAL, now)
        self._place_on_draft_worker(session, now)

    # Leases -----------------------------------------------------------------------------------------------------------

    def _open(
        self, session: Session, worker: KnownVerifier | KnownDraftWorker, drafter: str, *, defer_prefill: bool = False
    ) -> Lease:
        """Queue an open call under a new epoch, and return the pending lease."""
        session.epoch += 1
        side, spec = worker.side, session.spec
        opening = SessionOpen(
            session_id=spec.session_id,
            lease_epoch=session.epoch,
            router_id=worker.router_id,
            tokens=tuple(session.tokens),
            prompt_len=len(spec.prompt),
            sampling=spec.sampling,
            choice=spec.choice,
            tenant=spec.tenant,
            request_id=spec.request_id,
            drafter=drafter,
            defer_prefill=defer_prefill,
            numerics_class=worker.info.numerics_class if isinstance(worker, KnownVerifier) else "",
            trace=spec.trace,
            continuations=spec.speculation.continuations,
            tokenizer_fingerprint=self._model_of(session).tokenizer_fingerprint if side is Side.DRAFT else "",
            prediction=spec.prediction if side is Side.DRAFT else (),
        )
        worker.sessions.add(spec.session_id)
        self.counters.opened(side)
        self._actions.opens.append(Open(side, worker.address, opening, self.policy.open_timeout_s))
        return Lease(worker.address, session.epoch, len(session.tokens), prefill_deferred=defer_prefill)

    def opened(self, call: Open, incarnation: str, now: float) -> None:
        """Handle a successful open. A superseded one is released again."""
        session = self.sessions.get(call.opening.session_id)
        lease = session.lease(call.side) if session is not None else None
        if session is None or lease is None or lease.epoch != call.opening.lease_epoch or lease.incarnation:
            self.counters.ignored_messages += 1
            self._release(call.side, call.address, call.opening)
            return
        lease.incarnation = incarnation
        if call.side is Side.DRAFT:
            session.draft_retries = 0
            return
        self._release_draining_lease(session)
        self._start(session, self.workers.verifiers[call.address].info)
        feed = session.draft.feed if session.draft is not None else None
        if feed is not None and feed.projector not in session.model.projectors:
            self._switch_draft_worker(session, now, release=True)  # this verifier cannot supply its features
        self._begin_round(session, now)
        self._dispatch(now)

    def open_failed(self, call: Open, error: PacelineError, now: float) -> None:
        """Handle a failed open. After a timeout or lost connection the worker may still have opened the session."""
        session = self.sessions.get(call.opening.session_id)
        lease = session.lease(call.side) if session is not None else None
        maybe_opened = isinstance(error, Unavailable | DeadlineExceeded)
        if session is None or lease is None or lease.epoch != call.opening.lease_epoch or lease.incarnation:
            if maybe_opened:
                self._release(call.side, call.address, call.opening)
            return
        self._drop_lease(session, call.side, release=maybe_opened)
        if call.side is Side.DRAFT:
            worker = self.workers.draft_workers.get(call.address)
            if worker is not None and maybe_opened:
                worker.breaker.trip(now)
            self._schedule_placement(session, Side.DRAFT, now + self._backoff_s(session.draft_retries))
            session.draft_retries += 1
            return
        session.placement_error = error
        stale = isinstance(error, StaleLease) and session.started
        # A request that ran on the draining verifier is valid, even if this one rejects it.
        invalid = isinstance(error, InvalidRequest) and session.draining_lease is None
        if stale or invalid:
            self._fail(session, error)
            return
        if isinstance(error, StaleLease):  # a resumed session just needs to retry with a higher epoch
            session.num_reopens += 1
        else:
            session.refused_by.add(call.address)
        self._place_on_verifier(session, now)

    def _start(self, session: Session, info: VerifierInfo) -> None:
        """Record that a verifier opened the session. Emits ``Started`` at first and on a numerics class change."""
        changed = bool(session.numerics_class) and session.numerics_class != info.numerics_class
        already_reported = session.started and not changed
        self.counters.class_changes += session.started and changed
        session.model = info
        session.numerics_class = info.numerics_class
        session.started = True
        session.unplaced_since = session.placement_error = None
        session.verifier_retries = session.rounds_on_verifier = 0
        if already_reported:
            return
        spec = session.spec
        started = Started(
            request_id=spec.request_id,
            session_id=spec.session_id,
            model=info.model_id,
            fingerprint=info.fingerprint,
            numerics_class=info.numerics_class,
            prompt_tokens=spec.prompt,
            seed=spec.sampling.seed,
            lease_epoch=session.epoch,
            class_changed=changed,
            sampling=spec.sampling,
        )
        self._actions.events.append((spec.session_id, started))

    def _drop_lease(self, session: Session, side: Side, *, release: bool) -> None:
        """Drop the session's lease on one side. With ``release``, also notify the worker."""
        lease = session.lease(side)
        if lease is None:
            return
        if side is Side.VERIFIER:
            session.verifier = None
            verifier = self.workers.verifiers.get(lease.worker)
            if verifier is not None:
                verifier.sessions.discard(session.session_id)
            self.cohorts[lease.worker].remove(session.session_id)
        else:
            session.draft = None
            worker = self.workers.draft_workers.get(lease.worker)
            if worker is not None:
                worker.sessions.discard(session.session_id)
                worker.breaker.forget_probe(session.session_id)
        if release:
            appended = tuple(session.tokens[lease.num_synced_tokens :]) if side is Side.DRAFT else ()
            self._actions.releases.append(
                Release(side, lease.worker, session.session_id, lease.epoch, appended, lease.num_synced_tokens)
            )

    def _release(self, side: Side, address: str, opening: SessionOpen) -> None:
        self._actions.releases.append(Release(side, address, opening.session_id, opening.lease_epoch))

    def _schedule_placement(self, session: Session, side: Side, at: float) -> None:
        if side not in session.retry_scheduled:
            session.retry_scheduled.add(side)
            self._schedule(at, partial(self._retry_placement, session.session_id, side))

    def _retry_placement(self, session_id: str, side: Side, now: float) -> None:
        session = self.sessions.get(session_id)
        if session is not None:
            session.retry_scheduled.discard(side)
            if session.lease(side) is None:
                (self._place_on_verifier if side is Side.VERIFIER else self._place_on_draft_worker)(session, now)

    def _backoff_s(self, failures: int) -> float:
        return min(self.policy.retry_max_s, FIRST_RETRY_S * 2.0 ** min(failures, MAX_BACKOFF_DOUBLINGS))

    # Rounds ---------------------------------------------------------------------------------------------------------

    def _begin_round(self, session: Session, now: float) -> None:
        """Begin the next round, unless the session migrates or pauses first.

        After a missed deadline, or while the draft worker's circuit breaker is open, the draft request is a probe: the
        round does not wait for it, and a timely response makes later rounds wait again. A slow draft worker therefore
        costs a session one deadline in total.
        """
        assert session.verifier is not None, "only sessions that a verifier holds run rounds"
        if self._try_migrate(session, session.verifier, now):
            return
        cohorts = self.cohorts[session.verifier.worker]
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
        session.trace = round_trace(session.spec.trace, session.round_id) if self._traced else session.spec.trace
        if self._observers:
            session.record_pairing(session.verifier)
        task = request_drafts(session, cohorts, self.workers, self.policy, now)
        if task is not None and session.draft is not None:
            self._actions.drafts[session.draft.worker].append(task)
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

    def on_drafts(self, address: str, results: Sequence[DraftResult], now: float) -> None:
        worker = self.workers.draft_workers.get(address)
        if worker is not None:
            worker.breaker.record_message(now)
        for result in results:
            self._handle_isolated(self._on_draft, result, now)
        self._dispatch(now)

    def _on_draft(self, session: Session, result: DraftResult, now: float) -> None:
        """Accept only the response to the latest draft request under the current lease."""
        lease = session.draft
        if isinstance(result.outcome, Candidates):
            if lease is not None and lease.candidates.receive(result.fence, result.outcome):
                lease.num_synced_tokens = max(lease.num_synced_tokens, result.fence.base_len)
            return
        if lease is None or not session.pending_draft.expects(result.fence) or result.fence.lease_epoch != lease.epoch:
            self.counters.ignored_messages += 1
            self._count_late_drafts(result.outcome)
            return
        prefill_s = min(result.prefill_us / 1e6, now - session.pending_draft.started_at)
        elapsed_s = session.pending_draft.finish(now, prefill_s)
        worker = self.workers.draft_workers.get(lease.worker)
        if worker is not None and session.pending_draft.on_time:
            worker.breaker.record_success()
        waited = session.phase is Phase.DRAFTING
        if waited:
            assert session.verifier is not None, "a session drafts only while a verifier holds it"
            self.cohorts[session.verifier.worker].draft_s.add(elapsed_s)
        if isinstance(result.outcome, Resync):
            self.counters.draft_resyncs += 1
            self._switch_draft_worker(session, now, release=False)
            return
        lease.num_synced_tokens = max(lease.num_synced_tokens, result.fence.base_len)
        lease.prefill_deferred = result.prefill_deferred
        if waited:
            session.draft_prefill_s = prefill_s
            session.network_us += _network_us(elapsed_s + prefill_s, result.timing)
            self._finish_drafting(session, usable_proposal(session, lease, result.outcome), now)
        else:
            self._count_late_drafts(result.outcome)

    def _count_late_drafts(self, outcome: Proposal | Resync) -> None:
        if isinstance(outcome, Proposal):
            self.counters.late_draft_tokens += len(outcome.tokens)

    def _finish_drafting(self, session: Session, proposal: Proposal, now: float) -> None:
        """Queue the round for verification, once its drafts have arrived or been given up."""
        assert session.verifier is not None, "a session drafts only while a verifier holds it"
        session.proposal = proposal
        session.ready_at = now
        session.enter(Phase.READY)
        self.cohorts[session.verifier.worker].mark_ready(session.session_id, now)

    def _dispatch(self, now: float) -> None:
        for address, cohorts in self.cohorts.items():
            for batch in cohorts.pop_due_batches(now):
                self.counters.verify_batches += 1
                self.counters.verify_batch_sessions += len(batch)
                sessions = [self.sessions[session_id] for session_id in batch]
                if not any(session.proposal.tokens and session.ahead is not AheadOutcome.HIT for session in sessions):
                    cohorts.draft_s.add(0.0)
                drafting = [session for session in sessions if session.num_requested_tokens]
                for session in drafting:
                    session.drafting_share = len(drafting) / len(sessions)
                self._actions.verifies[address] += [self._start_verify(session, cohorts, now) for session in sessions]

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

    def on_verdicts(self, address: str, results: Sequence[VerifyResult], step: StepReport, now: float) -> None:
        verifier, cohorts = self.workers.verifiers.get(address), self.cohorts.get(address)
        if verifier is not None:
            verifier.last_seen_at = now
            verifier.step = step
        if cohorts is not None and step.duration_us:
            cohorts.observe_step(step.sessions, step.tokens, step.duration_us / 1e6, step.waiting)
        for result in results:
            self._handle_isolated(self._on_verdict, result, now)
        self._dispatch(now)

    def _on_verdict(self, session: Session, result: VerifyResult, now: float) -> None:
        if session.phase is not Phase.VERIFYING or result.fence != session.verify_fence:
            self.counters.ignored_messages += 1
            return
        outcome = result.outcome
        if isinstance(outcome, Resync):
            if outcome.reason is ResyncReason.STALE_LEASE:
                self._fail(session, StaleLease(f"session {session.session_id} was taken over by a newer lease"))
            elif outcome.reason is ResyncReason.DEAD_END:
                self._fail(session, dead_end(session.output_len))
            else:
                if outcome.reason is ResyncReason.FAILED:
                    assert session.verifier is not None, "a session is verified only while a verifier holds it"
                    session.failed_on.add(session.verifier.worker)
                self._reopen(session, now)
        elif not _is_valid_verdict(outcome, session.proposal):
            self._reopen(session, now)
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
        self._actions.events.append((session.session_id, committed))
        self._record_round(session, committed, timing, now)
        self._update_estimates(session, verdict, _network_us(now - session.sent_at, timing) / 1e6)
        if verdict.finish is None:
            self._begin_round(session, now)
            return
        self.counters.answers_completed += 1
        completed = Completed(
            finish=verdict.finish,
            prompt_tokens=len(session.spec.prompt),
            completion_tokens=session.output_len,
            stats=session.stats,
            waits=session.waits,
        )
        self._actions.events.append((session.session_id, completed))
        self._end(session)

    def _record_round(self, session: Session, committed: Committed, timing: Timing, now: float) -> None:
        verify_s = now - session.sent_at
        draft_us, verify_us = int((session.ready_at - session.began_at) * 1e6), int(verify_s * 1e6)
        session.network_us += _network_us(verify_s, timing)
        session.total_draft_us += draft_us
        session.total_verify_us += verify_us
        session.total_network_us += session.network_us
        counters, verdict = self.counters, committed.verdict
        counters.rounds += 1
        counters.committed_tokens += len(verdict.tokens)
        counters.drafted_tokens += committed.drafted
        counters.verified_tokens += verdict.verify_len
        counters.accepted_tokens += verdict.accepted
        counters.missed_drafts += session.missed_draft
        if session.ahead is not None:
            counters.count_ahead(session.ahead, session.hidden_draft_us)
        counters.draft_wait_us += draft_us
        counters.verify_wait_us += verify_us
        counters.network_us += session.network_us
        since_s, session.last_commit_at = now - session.last_commit_at, now
        if not self._observers:
            return
        fact = RoundFact(
            session_id=session.session_id,
            trace=session.trace,
            round_id=session.round_id,
            lasted_s=now - session.began_at,
            committed=committed,
            missed_draft=session.missed_draft,
            waits=Waits(draft_us, verify_us, 0, session.network_us),
            draft_worker=session.draft.worker if session.draft is not None else "",
            verifier=session.verifier.worker if session.verifier is not None else "",
            chosen_for=session.verifier.expected_cached_tokens if session.verifier is not None else 0,
            since_s=since_s,
            pairing=session.pairing,
            ahead=session.ahead,
            hidden_draft_us=session.hidden_draft_us,
        )
        self._notify_observers(fact)

    def _update_estimates(self, session: Session, verdict: Verdict, verify_network_s: float) -> None:
        assert session.verifier is not None, "a session is verified only while a verifier holds it"
        cohorts = self.cohorts[session.verifier.worker]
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
            prefill=prefill_state(session, self.workers),
            prefill_s=session.draft_prefill_s,
            drafting_share=session.drafting_share,
        )
        session.controller.observe(drafted, cohorts.costs)
        if verified:
            proposal, last = session.proposal, min(accepted, len(verdict.tokens)) - 1
            accepted -= last >= 0 and verdict.tokens[last] != proposal.tokens[last]  # a leaf, not the chain's token
            self._calibration[proposal.drafter].add(proposal.confidence, verified, accepted)

    def _report_lost_round(self, session: Session) -> None:
        """Report a round that will never get a verdict, so that the workers' spans still have a parent."""
        if self._observers and session.phase in {Phase.DRAFTING, Phase.READY, Phase.VERIFYING}:
            self._notify_observers(RoundFact(session.session_id, session.trace, session.round_id, None))

    def _notify_observers(self, fact: RoundFact) -> None:
        for observer in self._observers:
            observer(fact)

    # Timers and accounting --------------------------------------------------------------------------------------------

    def tick(self, now: float) -> None:
        """Expire late drafts, run due timers and dispatch due batches."""
        for cohorts in self.cohorts.values():
            for session_id in cohorts.expired(now):
                session = self.sessions[session_id]
                if session.phase is Phase.DRAFTING:  # an earlier miss in this loop may have moved it on
                    self._on_draft_timeout(session, now)
        while self._timers and self._timers[0][0] <= now:
            _, _, callback = heapq.heappop(self._timers)
            try:
                callback(now)
            except Exception:
                log.exception("internal error in a timer callback")
        self._dispatch(now)

    def _schedule(self, at: float, callback: Callable[[float], None]) -> None:
        self._timer_sequence += 1
        heapq.heappush(self._timers, (at, self._timer_sequence, callback))

    def _on_draft_timeout(self, session: Session, now: float) -> None:
        """Proceed without a late draft. If that opens the circuit breaker, move the worker's sessions if possible."""
        session.missed_draft = True
        session.pending_draft.time_out()
        assert session.verifier is not None, "a session drafts only while a verifier holds it"
        self.cohorts[session.verifier.worker].draft_s.add(now - session.began_at)
        self._finish_drafting(session, EMPTY_PROPOSAL, now)
        worker = self.workers.draft_workers.get(session.draft.worker) if session.draft is not None else None
        if worker is None or not worker.breaker.record_timeout(session.pending_draft.started_at, now):
            return
        if self.workers.has_other_draft_worker(worker.address, session.model, session.spec.drafter):
            for session_id in sorted(worker.sessions):
                self._switch_draft_worker(self.sessions[session_id], now, release=True)

    def record_router_time(self, session_ids: Iterable[str], start: float) -> None:
        """Split the router time since ``start`` (on the ``perf`` clock) evenly among these sessions."""
        spent_us = (self.perf() - start) * 1e6
        self.counters.router_us += spent_us
        sessions = list(filter(None, map(self.sessions.get, session_ids)))
        for session in sessions:
            session.total_router_us += spent_us / len(sessions)

    def _handle_isolated(self, handler: Callable[[Session, ResultT, float], None], result: ResultT, now: float) -> None:
        """Run a result handler so that an unexpected exception fails only that result's session."""
        session = self.sessions.get(result.fence.session_id)
        if session is None:
            self.counters.ignored_messages += 1
            return
        try:
            handler(session, result, now)
        except Exception:
            log.exception("internal error in session %s", session.session_id)
            if session.session_id in self.sessions:
                self._fail(session, PacelineError("internal error; the router's log has the details"))


def round_trace(trace: Trace, round_id: int) -> Trace:
    """Return the trace context of a round's span, a child of the request's span.

    The id is derived from the parent and the round, so the span can be created after the round ends, and not at all
    for unsampled requests.
    """
    version, trace_id, parent, flags = trace.traceparent.split("-") if trace.traceparent else ("", "", "", "0")
    if not int(flags, 16) & 1:
        return trace
    span = (int(parent, 16) + round_id * 0x9E3779B97F4A7C15) & (2**64 - 1) or 1
    return Trace(f"{version}-{trace_id}-{span:016x}-{flags}", trace.tracestate)


def _is_valid_verdict(verdict: Verdict, proposal: Proposal) -> bool:
    """Check a verdict against its proposal. An empty verdict is invalid, since it could be retried forever."""
    fits = bool(verdict.drafter) or verdict.verify_len <= len(proposal.tokens)
    return fits and len(verdict.tokens) <= verdict.verify_len + 1 and bool(verdict.tokens or verdict.finish)


def _network_us(round_trip_s: float, timing: Timing) -> int:
    return max(0, int(round_trip_s * 1e6) - timing.residence_us)
