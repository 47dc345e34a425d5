"""The router's sans-I/O state machine. It takes events with their time and produces ``Actions``.

Each input goes to the part that handles it: ``verifier_placement``, ``drafts.placement``, ``drafts.drafting``,
``drafts.relay``, ``loop``, ``holding`` or ``expiry``.

The package never blocks, reads a clock or uses randomness, and an input takes time proportional to the sessions in it.
The drivers are ``router.driver`` (asyncio) and ``tests.sim`` (virtual time).
"""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from paceline.common.types.draft_tree import Trees
from paceline.common.types.errors import DeadlineExceeded, PacelineError, Unavailable
from paceline.common.types.messages import DraftResult, StepReport, VerifyResult
from paceline.common.types.workers import DrafterInfo, DraftInfo, Release, Side, VerifierInfo
from paceline.router.placement.fair_queue import FairQueue
from paceline.router.placement.ticket import Ticket
from paceline.router.rounds.actions import Actions, Open, RoundObserver
from paceline.router.rounds.counters import LeaseState, ModeState, QueueTotals
from paceline.router.rounds.credit import CreditGrants
from paceline.router.rounds.drafts.drafting import DraftCoordinator
from paceline.router.rounds.drafts.placement import DraftPlacement
from paceline.router.rounds.drafts.relay import Relay
from paceline.router.rounds.expiry import Expiry
from paceline.router.rounds.holding import Holding
from paceline.router.rounds.leasing import Leasing
from paceline.router.rounds.loop import RoundLoop
from paceline.router.rounds.policy import RoundPolicy
from paceline.router.rounds.records import RoundRecords
from paceline.router.rounds.sessions.session import Phase, Session, SessionSpec
from paceline.router.rounds.shared_state import RoundsState
from paceline.router.rounds.verifier_placement import VerifierPlacement
from paceline.router.rounds.workers.table import Workers
from paceline.speculation.steering import Steering


def _no_clock() -> float:
    return 0.0


class Rounds:
    """Runs the rounds of all sessions of one router.

    Args:
        workers: the worker table, which this class keeps up to date.
        queue: the queue of the tickets that sessions are submitted with.
        observers: called with the rounds of every step.
        traced: whether an observer creates round spans, which then become the parents of the workers' spans.
        perf: a clock in seconds for measuring router overhead. The default measures nothing.
    """

    def __init__(
        self,
        policy: RoundPolicy,
        workers: Workers,
        *,
        queue: FairQueue | None = None,
        observers: Sequence[RoundObserver] = (),
        traced: bool = True,
        perf: Callable[[], float] = _no_clock,
    ) -> None:
        self.policy = policy
        self.workers = workers
        self.perf = perf
        state = self._state = RoundsState(policy, workers)
        self.sessions = state.sessions
        self.cohorts = state.cohorts
        self.counters = state.counters
        self._records = RoundRecords(state, observers, traced=traced)
        self._leases = Leasing(state, self._records)
        self._expiry = Expiry(state, self._leases)
        self._verifiers = VerifierPlacement(state, self._records, self._leases, self._resume_session)
        grants = CreditGrants(state, round_spans=self._records.traced)
        self._relay = Relay(state)
        self._drafts = DraftPlacement(state, self._leases, self._relay)
        self._drafting = DraftCoordinator(state, self._drafts)
        self._loop = RoundLoop(
            state, self._records, self._leases, self._verifiers, drafting=self._drafting, grants=grants
        )
        self._holding: Holding | None = None
        if queue is not None and queue.has_targets:
            self._holding = Holding(state, queue, self._leases, self._verifiers, self._start_session)

    def queue_totals(self) -> tuple[QueueTotals, ...]:
        return self._holding.totals() if self._holding else ()

    def watch_queue(self, now: float) -> None:
        """Call this when a ticket begins to wait for a slot."""
        if self._holding is not None:
            self._holding.keep_polling(now)

    def calibration_errors(self) -> tuple[tuple[str, float], ...]:
        return self._drafting.calibration_errors()

    def verifier_up(self, address: str, info: VerifierInfo, router_id: str, now: float) -> None:
        self._verifiers.up(address, info, router_id, now)

    def verifier_down(self, address: str, now: float) -> None:
        self._verifiers.down(address, now)

    def verifier_draining(self, address: str, now: float) -> None:
        self._verifiers.draining(address, now)
        self._loop.dispatch(now)

    def heartbeat(self, address: str, session_ids: Collection[str], now: float, *, kv_held: int = 0) -> None:
        self._verifiers.heartbeat(address, session_ids, now, kv_held=kv_held)
        self._expiry.on_heartbeat(address)

    def draft_worker_up(self, address: str, info: DraftInfo, router_id: str, now: float) -> None:
        self._drafts.up(address, info, router_id, now)
        self._loop.dispatch(now)

    def draft_worker_down(self, address: str, now: float) -> None:
        self._drafts.down(address, now)
        self._loop.dispatch(now)

    def draft_worker_draining(self, address: str, now: float) -> None:
        self._drafts.draining(address, now)
        self._loop.dispatch(now)

    def draft_versions_changed(self, address: str, versions: tuple[DrafterInfo, ...], now: float) -> None:
        self._drafts.versions_changed(address, versions, now)
        self._loop.dispatch(now)

    def steer(self, steering: Steering, now: float) -> None:
        self._drafts.steer(steering, now)
        self._loop.dispatch(now)

    def take_actions(self) -> Actions:
        return self._state.take_actions()

    def leases(self) -> tuple[LeaseState, ...]:
        """Count the sessions of each pair of verifier and draft worker."""
        pairs: Counter[tuple[str, str]] = Counter()
        for session in self.sessions.values():
            if session.verifier is not None:
                pairs[session.verifier.worker, session.draft.worker if session.draft else ""] += 1
        return tuple(LeaseState(*pair, sessions) for pair, sessions in sorted(pairs.items()))

    def modes(self) -> tuple[ModeState, ...]:
        return tuple(
            ModeState(address, drafter.model_id or drafter.name, choice.mode.value, choice.explain(), requests)
            for address, modes in self._state.modes.items()
            if self.workers.verifiers[address].up
            for drafter, requests, choice in modes.describe_choices()
        )

    def next_deadline(self) -> float | None:
        """Return when ``tick`` must next be called if no other input arrives."""
        times = [at for cohorts in self.cohorts.values() if (at := cohorts.next_deadline()) is not None]
        if (at := self._state.next_timer()) is not None:
            times.append(at)
        return min(times, default=None)

    def submit(self, spec: SessionSpec, model: VerifierInfo, now: float, ticket: Ticket | None = None) -> Session:
        """Start a session, in place of any with its id. Its events, or its error, appear in ``Actions.events``.

        With latency targets, a session that has a ticket waits for its turn in the queue.
        """
        if (previous := self.sessions.get(spec.session_id)) is not None:
            spec = replace(spec, lease_epoch=max(spec.lease_epoch, previous.epoch))
        self.cancel(spec.session_id, now)
        session = Session(spec, model, now, self._state.router_us_per_session, ticket if self._holding else None)
        self.counters.answers_started += 1
        if self._holding is None or ticket is None:
            self._start_session(session, now, "")
        else:
            self._holding.submit(session, ticket, now)
        return session

    def _start_session(self, session: Session, now: float, verifier: str) -> None:
        self.sessions[session.session_id] = session
        session.times.advance(now)
        session.queue_time.record_start(now)
        self._expiry.watch(session)
        if verifier:
            self._verifiers.open_on(self.workers.verifiers[verifier], session, now)
        else:
            self._verifiers.place(session, now)
        if session.phase is not Phase.DONE:
            self._drafts.place(session, now)

    def cancel(self, session_id: str, now: float) -> None:
        session = self.sessions.get(session_id)
        if session is not None:
            self.counters.answers_cancelled += 1
            self._records.round_lost(session)
            self._leases.end(session)
            self._loop.dispatch(now)  # its cohort may have been waiting only for this session
        elif self._holding is not None and session_id in self._holding.tickets:
            self._holding.remove(session_id)
            self.counters.answers_cancelled += 1

    def set_backpressure(self, session_id: str, now: float, backpressured: bool) -> None:
        """Pause or resume a session. It gets no more credit while its client has too much unread output."""
        session = self.sessions.get(session_id)
        if session is not None:
            session.set_backpressure(backpressured)
            if not backpressured and session.phase is Phase.PAUSED:
                session.times.end_pause(now)
                self._loop.begin(session, now)
                self._loop.dispatch(now)

    def forget(self, side: Side, address: str) -> None:
        """Remove a worker that is down and no longer a member."""
        self.workers.forget(side, address)
        if side is Side.VERIFIER:
            self.cohorts.pop(address, None)
            self._state.modes.pop(address, None)

    def opened(self, call: Open, incarnation: str, now: float) -> None:
        """Handle a successful open. A superseded one is released again."""
        session = self.sessions.get(call.opening.session_id)
        lease = session.lease(call.side) if session is not None else None
        if session is None or lease is None or lease.epoch != call.opening.lease_epoch or lease.incarnation:
            self.counters.ignored_messages += 1
            self._leases.release(call.side, call.address, call.opening)
            return
        lease.mark_open(incarnation)
        session.attempts.on_open(call.side)
        if call.side is Side.DRAFT:
            return
        self._leases.release_draining(session)
        session.queue_time.record_opening(now)
        self._verifiers.opened(session, self.workers.verifiers[call.address].info)
        self._drafts.check_verifier(session, now)
        self._loop.begin(session, now)
        self._loop.dispatch(now)

    def open_failed(self, call: Open, error: PacelineError, now: float) -> None:
        """Handle a failed open. After a timeout or lost connection the worker may still have opened the session."""
        session = self.sessions.get(call.opening.session_id)
        lease = session.lease(call.side) if session is not None else None
        maybe_opened = isinstance(error, Unavailable | DeadlineExceeded)
        if maybe_opened and call.side is Side.DRAFT:  # even if the session has ended, as most do before the timeout
            self._drafts.unresponsive(call.address, call.opening.router_id, now)
        if session is None or lease is None or lease.epoch != call.opening.lease_epoch or lease.incarnation:
            if maybe_opened:
                self._leases.release(call.side, call.address, call.opening)
            return
        self._leases.drop(session, call.side, release=maybe_opened)
        if call.side is Side.DRAFT:
            self._drafts.open_failed(session, now)
        else:
            self._verifiers.open_failed(session, call.address, error, now)

    def release_failed(self, calls: Sequence[Release], now: float) -> None:
        self._leases.retry_releases(calls, now)

    def on_drafts(self, address: str, results: Sequence[DraftResult], now: float) -> None:
        worker = self.workers.draft_workers.get(address)
        if worker is not None:
            worker.breaker.record_message(now)
        for result in results:
            session = self.sessions.get(result.fence.session_id)
            if session is None:
                self.counters.ignored_messages += 1
                continue
            try:
                self._drafting.on_result(session, result, now)
            except Exception:  # noqa: BLE001  # it must not affect the other sessions
                self._leases.fail_unexpectedly(session.session_id)
        self._loop.dispatch(now)

    def relay_trees(self, trees: Trees) -> None:
        self._relay.trees(trees)

    def relay_commits(self, results: Sequence[VerifyResult], step: StepReport) -> bool:
        """Call this before ``on_verdicts``. If it returns True, draft models are waiting for the actions."""
        return self._relay.commits(results, step)

    def on_verdicts(self, address: str, results: Sequence[VerifyResult], step: StepReport, now: float) -> None:
        verifier, cohorts = self.workers.verifiers.get(address), self.cohorts.get(address)
        if verifier is not None:
            verifier.record_step(step, now)
        if cohorts is not None and step.duration_us:
            cohorts.observe_step(step.sessions, step.tokens, step.duration_us / 1e6, step.waiting, step.cost_curve)
            self._state.modes[address].observe_step(self.sessions, results, step, now)
        facts = self._loop.commit_step(results, now)
        if self._holding is not None and verifier is not None:
            self._holding.step_ended(verifier, facts, now)
        self._loop.dispatch(now)

    def tick(self, now: float) -> None:
        """Expire overdue draft requests, run due timers and dispatch due batches."""
        self._drafting.expire(now)
        self._state.run_timers(now)
        self._loop.dispatch(now)

    def record_router_time(self, start: float) -> None:
        """Split the router time since ``start`` (on the ``perf`` clock) evenly among all sessions."""
        self._state.add_router_time((self.perf() - start) * 1e6)

    def _resume_session(self, session: Session, now: float) -> None:
        self._loop.begin(session, now)
        self._loop.dispatch(now)
