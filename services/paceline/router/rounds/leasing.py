"""Opens and releases a session on its workers.

A session has up to two leases. Without a verifier it is OPENING; without a draft worker it decodes without drafts.
Every open, on either side, takes the session's next epoch, which makes responses to earlier leases recognisable.
"""

import logging
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from paceline.common.types.errors import PacelineError
from paceline.common.types.messages import SessionOpen
from paceline.common.types.params import SpeculationMode
from paceline.common.types.workers import Release, Side
from paceline.router.rounds.actions import Open
from paceline.router.rounds.records import RoundRecords
from paceline.router.rounds.sessions.lease import Lease
from paceline.router.rounds.sessions.session import Phase, Session
from paceline.router.rounds.shared_state import RoundsState
from paceline.router.rounds.workers.table import KnownDraftWorker, KnownVerifier

log = logging.getLogger(__name__)

MAX_RELEASE_ATTEMPTS = 64  # with their timeouts, these outlast the default session TTL of a worker
FIRST_RETRY_S = 0.05
MAX_BACKOFF_DOUBLINGS = 16

Place = Callable[[Session, float], None]


class Leasing:
    def __init__(self, state: RoundsState, records: RoundRecords) -> None:
        self._state = state
        self._records = records

    def open(
        self, session: Session, worker: KnownVerifier | KnownDraftWorker, drafter: str, *, defer_prefill: bool = False
    ) -> Lease:
        """Queue an open call under a new epoch, and return the pending lease."""
        side = worker.side
        spec = session.spec
        lease = session.begin_lease(side, worker.address, prefill_deferred=defer_prefill)
        opening = SessionOpen(
            session_id=spec.session_id,
            lease_epoch=session.epoch,
            router_id=worker.router_id,
            tokens=spec.prompt if len(session.tokens) == len(spec.prompt) else tuple(session.tokens),
            prompt_len=len(spec.prompt),
            sampling=spec.sampling,
            choice=spec.choice,
            tenant=spec.tenant,
            cache_salt=spec.cache_salt,
            request_id=spec.request_id,
            drafter=drafter,
            defer_prefill=defer_prefill,
            numerics_class=worker.info.numerics_class if isinstance(worker, KnownVerifier) else "",
            trace=spec.trace,
            continuations=spec.speculation.continuations,
            history_owner=spec.history_owner if side is Side.DRAFT and spec.speculation.continuations else "",
            tokenizer_fingerprint=self._state.model_of(session).tokenizer_fingerprint if side is Side.DRAFT else "",
            prediction=spec.prediction if side is Side.DRAFT else (),
            rewritten_prompt=spec.rewritten_prompt if side is Side.DRAFT else (),
            has_fixed_k=spec.speculation.mode is SpeculationMode.FIXED,
            images=spec.image_spans,
        )
        worker.sessions.add(spec.session_id)
        self._state.counters.opened(side)
        self._state.actions.opens.append(Open(side, worker.address, opening, self._state.policy.open_timeout_s))
        return lease

    def drop(self, session: Session, side: Side, *, release: bool) -> None:
        """Drop the session's lease on one side. With ``release``, also notify the worker."""
        lease = session.lease(side)
        if lease is None:
            return
        session.end_lease(side)
        if side is Side.VERIFIER:
            verifier = self._state.workers.verifiers.get(lease.worker)
            if verifier is not None:
                verifier.sessions.discard(session.session_id)
                verifier.load.cancel_prefill(session.session_id)
            self._state.cohorts[lease.worker].remove(session.session_id)
        else:
            worker = self._state.workers.draft_workers.get(lease.worker)
            if worker is not None:
                worker.sessions.discard(session.session_id)
                worker.breaker.forget_probe(session.session_id)
        if release:
            appended = tuple(session.tokens[lease.num_synced_tokens :]) if side is Side.DRAFT else ()
            self._state.actions.releases.append(
                Release(side, lease.worker, session.session_id, lease.epoch, appended, lease.num_synced_tokens)
            )

    def release(self, side: Side, address: str, opening: SessionOpen) -> None:
        self._state.actions.releases.append(Release(side, address, opening.session_id, opening.lease_epoch))

    def retry_releases(self, calls: Sequence[Release], now: float) -> None:
        """Repeat failed releases to one worker. A frozen one keeps its connection, and so its sessions too."""
        retries = [replace(call, attempt=call.attempt + 1) for call in calls if call.attempt < MAX_RELEASE_ATTEMPTS]
        if retries:
            self._state.schedule(now + self.backoff_s(retries[0].attempt), partial(self._release_again, retries))

    def _release_again(self, calls: Sequence[Release], now: float) -> None:
        worker = self._state.workers.by_side(calls[0].side).get(calls[0].address)
        if worker is not None and worker.up:  # the end of a connection releases its sessions
            self._state.actions.releases.extend(calls)

    def release_draining(self, session: Session) -> None:
        if (lease := session.end_migration()) is not None:
            self._state.actions.releases.append(Release(Side.VERIFIER, lease.worker, session.session_id, lease.epoch))

    def fail(self, session: Session, error: PacelineError) -> None:
        self._state.counters.answers_failed += 1
        self._state.actions.events.append((session.session_id, error))
        self._records.round_lost(session)
        self.end(session)

    def fail_unexpectedly(self, session_id: str) -> None:
        """Log the exception that is being handled, and end only the session that caused it."""
        log.exception("internal error in session %s", session_id)
        if (session := self._state.sessions.get(session_id)) is not None:
            self.fail(session, PacelineError("internal error; the router's log has the details"))

    def end(self, session: Session) -> None:
        """Remove a session and release it on both workers."""
        del self._state.sessions[session.session_id]
        self._state.unplaced.pop(session.session_id, None)
        session.enter(Phase.DONE)
        if session.pricing is not None:
            session.pricing.average_ahead_rounds()
        self.release_draining(session)
        for side in Side:
            lease = session.lease(side)
            if lease is not None:
                self.drop(session, side, release=bool(lease.incarnation))  # ``opened`` releases a pending open

    def schedule_placement(self, session: Session, side: Side, at: float, place: Place) -> None:
        if side not in session.attempts.scheduled:
            session.attempts.scheduled.add(side)
            self._state.schedule(at, partial(self._retry_placement, session.session_id, side, place))

    def _retry_placement(self, session_id: str, side: Side, place: Place, now: float) -> None:
        session = self._state.sessions.get(session_id)
        if session is not None:
            session.attempts.scheduled.discard(side)
            if session.lease(side) is None:
                place(session, now)

    def backoff_s(self, failures: int) -> float:
        return min(self._state.policy.retry_max_s, FIRST_RETRY_S * 2.0 ** min(failures, MAX_BACKOFF_DOUBLINGS))
