"""Chooses the verifier of each session, and moves sessions when a verifier fails or drains.

    verifier   condition                        new sessions     existing sessions
    up                                          yes              stay
    cordoned   registry lists it as draining    as last resort   stay
    suspect    heartbeat timeout                as last resort   move once another of their class has capacity
    draining   it reports that it is draining   no               move between rounds, once opened elsewhere in class
    down       connection lost                  no               reopen elsewhere, or wait for a verifier

A session considers only the verifiers whose capabilities cover its options, as if the others did not exist. Once its
response has begun, they must also have the same weights and tokenizer.
If all other verifiers refuse a session, it keeps running on the draining one.

Verdicts have only the request's time limit, because a long step does not imply an unhealthy verifier. Instead,
heartbeats list the sessions with a round on the verifier, so a round lost in transit is detected and its session
reopened.
"""

import math
from collections.abc import Collection
from functools import partial

from paceline.common.types.errors import (
    InvalidRequest,
    Overloaded,
    PacelineError,
    StaleLease,
    Unavailable,
    is_draining_refusal,
    isolated_failure_error,
    replaced_model_error,
)
from paceline.common.types.facts import DRAINING, VerifierChange
from paceline.common.types.requests import Started
from paceline.common.types.workers import Side, VerifierInfo
from paceline.router.placement.affinity import HASH_BLOCK_TOKENS, Affinity
from paceline.router.placement.load import Prefill
from paceline.router.rounds.leasing import Leasing, Place
from paceline.router.rounds.records import RoundRecords
from paceline.router.rounds.sessions.lease import Lease
from paceline.router.rounds.sessions.session import Phase, Session
from paceline.router.rounds.shared_state import RoundsState
from paceline.router.rounds.workers.cohorts import Cohorts
from paceline.router.rounds.workers.modes import VerifierModes
from paceline.router.rounds.workers.table import KnownVerifier, least_loaded
from paceline.speculation.cost import CostCurve

MAX_REOPENS = 8  # a session fails after this many reopens without a committed token
MAX_FAILED_VERIFIERS = 2  # a session fails once its own step has failed on this many verifiers
BEGUN_RETRY_S = 0.2  # after a longer backoff, newer requests would take every place that other routers free


def _precedes_the_queue(session: Session) -> bool:
    return session.ticket is not None and session.has_begun


class VerifierPlacement:
    def __init__(self, state: RoundsState, records: RoundRecords, leases: Leasing, resume: Place) -> None:
        self._state = state
        self._records = records
        self._leases = leases
        self._resume = resume  # begins the next round of a session
        self._affinity = Affinity(state.policy.affinity_prefixes)

    def up(self, address: str, info: VerifierInfo, router_id: str, now: float) -> None:
        """Register a new connection to a verifier. ``router_id`` identifies the connection."""
        self.down(address, now)
        self._state.workers.verifier_up(address, info, router_id, now)
        self._state.cohorts[address] = Cohorts(
            draft_deadline_s=self._state.policy.draft_deadline_s,
            num_cohorts=self._state.policy.cohorts,
            curve=CostCurve(info.cost_curve),
            credit=min(self._state.policy.credit, info.max_credit),
        )
        self._state.modes[address] = VerifierModes(self._state.cohorts[address])
        self._check_health(address, router_id, now)
        for session in list(self._state.unplaced.values()):
            session.attempts.refused_by.discard(address)
            self.place(session, now)
        for other in self._state.workers.verifiers.values():
            self._evacuate(other, now)

    def down(self, address: str, now: float) -> None:
        lost = self._state.workers.down(Side.VERIFIER, address, now)
        self._state.counters.verifiers_lost += bool(lost)
        for session_id in sorted(lost):
            self._fail_over(self._state.sessions[session_id], now, "disconnected")

    def draining(self, address: str, now: float) -> None:
        """Mark a verifier as draining. Its sessions keep running there until another verifier has opened them."""
        verifier = self._state.workers.verifiers[address]
        verifier.mark_draining()
        self._state.cohorts[address].end_credit()  # sessions migrate between rounds
        self._evacuate(verifier, now)

    def heartbeat(self, address: str, session_ids: Collection[str], now: float, *, kv_held: int = 0) -> None:
        """Handle a heartbeat, which lists the sessions with a round on the verifier and the KV cache tokens in use.

        A round counts as lost only when two heartbeats omit it, because the first may predate the round's arrival.
        """
        verifier = self._state.workers.verifiers.get(address)
        if verifier is None:
            return
        previous_heartbeat_at = verifier.last_heartbeat_at
        verifier.record_heartbeat(kv_held, now)
        for session_id in sorted(verifier.sessions.difference(session_ids)):
            session = self._state.sessions[session_id]
            if session.phase is Phase.VERIFYING and session.times.sent_at < previous_heartbeat_at:
                self.reopen(session, now, release=True)

    def _check_health(self, address: str, router_id: str, now: float) -> None:
        """Check a verifier, and schedule the next check for the earliest time it could become suspect."""
        verifier = self._state.workers.verifiers.get(address)
        if verifier is None or not verifier.up or verifier.router_id != router_id:
            return
        self._evacuate(verifier, now)
        since = now if self._is_suspect(verifier, now) else verifier.last_seen_at
        self._state.schedule(
            since + self._state.policy.heartbeat_timeout_s, partial(self._check_health, address, router_id)
        )

    def _is_suspect(self, verifier: KnownVerifier, now: float) -> bool:
        return verifier.is_silent(now, self._state.policy.heartbeat_timeout_s)

    def _evacuate(self, verifier: KnownVerifier, now: float) -> None:
        """Move all sessions off a suspect verifier, or paused sessions off a draining one, where capacity allows."""
        for session in [self._state.sessions[session_id] for session_id in sorted(verifier.sessions)]:
            if self._is_suspect(verifier, now):
                target = self._select(session, now)
                if target is not None and not self._is_suspect(target, now):
                    self._fail_over(session, now, "stopped sending heartbeats", release=True)
            elif verifier.draining and session.phase is Phase.PAUSED:
                self._resume(session, now)

    def _select(self, session: Session, now: float) -> KnownVerifier | None:
        candidates = self.candidates(session, now)
        if not candidates:  # a session on the last, draining verifier asks after every round
            return None
        return least_loaded(candidates, self.expected_prefill(session), now)

    def expected_prefill(self, session: Session) -> Prefill:
        cached_tokens = self._affinity.cached_tokens(session.prefix_hashes, session.spec.cached_tokens)
        shared_tokens = self._shared_tokens(session, max(cached_tokens.values(), default=0))
        return Prefill(len(session.tokens), cached_tokens, shared_tokens)

    def _shared_tokens(self, session: Session, num_tokens: int) -> int:
        """Return how much of a prefix that some verifier has received can be loaded by all.

        A slow load counts as a shorter prefix. With a large model on a GPU, it may save nothing.
        """
        verifiers = self._state.workers.serving(session.model.model_id)
        if not num_tokens or not (saving := min((one.shared_cache_saving for one in verifiers), default=0.0)):
            return 0
        num_blocks = num_tokens // HASH_BLOCK_TOKENS
        last_block = slice(num_blocks - 1, num_blocks)
        for other_id in (other_id for verifier in verifiers for other_id in verifier.load.prefilling):
            other = self._state.sessions[str(other_id)]
            is_being_computed = other.prefix_hashes[last_block] == session.prefix_hashes[last_block]
            if is_being_computed and other.verifier is not None:
                num_tokens = min(num_tokens, other.verifier.expected_cached_tokens)
        return round(saving * num_tokens)

    def serving(self, session: Session) -> list[KnownVerifier]:
        """Return the verifiers that could run the session, ignoring capacity."""
        model_id = session.model.model_id
        return self._state.workers.serving(model_id, session.max_seq_len, session.required_options, session.may_run_on)

    def is_replaced(self, session: Session) -> bool:
        """Whether the session's model is served, but only with other weights or another tokenizer."""
        verifiers = self._state.workers.serving(session.model.model_id, options=session.required_options)
        return bool(verifiers) and not any(session.may_run_on(verifier.info) for verifier in verifiers)

    def candidates(self, session: Session, now: float) -> list[KnownVerifier]:
        return self._state.workers.available_verifiers(
            session.model.model_id,
            session.numerics_class,
            session.max_seq_len,
            options=session.required_options,
            accepts=session.may_run_on,
            exclude=session.attempts.refused_by | session.attempts.failed_on,
            suspect_since=now - self._state.policy.heartbeat_timeout_s,
        )

    def place(self, session: Session, now: float) -> None:
        """Open the session on the best verifier. If there is none, retry later or fail the session."""
        lease = session.end_migration()
        if (
            lease is not None
            and (previous := self._state.workers.verifiers.get(lease.worker)) is not None
            and previous.up
        ):
            self._abort_migration(session, lease, now)
            return
        error = self._fatal_error(session)
        if error is not None:
            self._leases.fail(session, error)
            return
        verifier = self._select(session, now)
        if verifier is None:
            self._on_no_verifier(session, now)
        else:
            self.open_on(verifier, session, now)

    def place_waiting(self, now: float) -> None:
        """Give free capacity to running sessions at once.

        Of those that a verifier refused, only one whose response has begun is tried. The others keep backing off.
        """
        may_retry = True
        for session in list(self._state.unplaced.values()):
            was_refused = isinstance(session.attempts.error, Overloaded)
            if (not was_refused or (may_retry and _precedes_the_queue(session))) and self.candidates(session, now):
                may_retry &= not was_refused
                self.place(session, now)

    def open_on(self, verifier: KnownVerifier, session: Session, now: float) -> None:
        self._state.unplaced.pop(session.session_id, None)
        prefill = self.expected_prefill(session)
        if self._state.policy.affinity:
            self._affinity.record(session.prefix_hashes, verifier.address)
        lease = self._leases.open(session, verifier, "")
        lease.expect_cached(prefill.cached_tokens.get(verifier.address, 0))
        verifier.load.begin_prefill(session.session_id, prefill.tokens_on(verifier.address), now)

    def opened(self, session: Session, info: VerifierInfo) -> None:
        """Record that a verifier opened the session. Emits ``Started`` at first and on a numerics class change."""
        changed = bool(session.numerics_class) and session.numerics_class != info.numerics_class
        already_reported = session.started and not changed
        self._state.counters.class_changes += session.started and changed
        session.start_on(info)
        if already_reported:
            return
        spec = session.spec
        started = Started(
            request_id=spec.request_id,
            session_id=spec.session_id,
            model=info.model_id,
            fingerprint=info.fingerprint,
            model_digest=info.model_digest,
            numerics_class=info.numerics_class,
            prompt_tokens=spec.prompt,
            seed=spec.sampling.seed,
            lease_epoch=session.epoch,
            class_changed=changed,
            sampling=spec.sampling,
            images=spec.images,
            omitted_images=spec.omitted_images,
        )
        self._state.actions.events.append((spec.session_id, started))

    def open_failed(self, session: Session, address: str, error: PacelineError, now: float) -> None:
        session.attempts.record_error(error)
        stale = isinstance(error, StaleLease) and session.started
        # A request that ran on the draining verifier is valid, even if this one rejects it.
        invalid = isinstance(error, InvalidRequest) and session.draining_lease is None
        if stale or invalid:
            self._leases.fail(session, error)
            return
        if isinstance(error, StaleLease):  # a resumed session just needs to retry with a higher epoch
            session.attempts.count_reopen()
        else:
            session.attempts.refused_by.add(address)
            if not (session.started or isinstance(error, Overloaded) or is_draining_refusal(error)):
                session.attempts.record_failover("the verifier failed to open the session", address)
        self.place(session, now)

    def _fatal_error(self, session: Session) -> PacelineError | None:
        """Return the error that ends a session which must not be reopened even given capacity, or None."""
        failed = session.attempts.failed_on
        if failed and (len(failed) >= MAX_FAILED_VERIFIERS or not self._has_untried_verifier(session)):
            return isolated_failure_error(session.output_len, len(failed))
        if session.attempts.num_reopens >= MAX_REOPENS:
            return session.attempts.error or Unavailable(f"the session made no progress in {MAX_REOPENS} attempts")
        return None

    def _has_untried_verifier(self, session: Session) -> bool:
        serving = self.serving(session)
        same_class = [verifier for verifier in serving if verifier.info.numerics_class == session.numerics_class]
        return any(verifier.address not in session.attempts.failed_on for verifier in same_class or serving)

    def _on_no_verifier(self, session: Session, now: float) -> None:
        """Retry or fail. A running request waits until it expires, or for ``grace_s`` if no verifier is up."""
        model_id, options = session.model.model_id, session.required_options
        is_replaced = self.is_replaced(session)
        model_is_up = self._state.workers.serves(model_id, options) and not is_replaced
        ticket = session.ticket
        running = session.has_begun
        error = session.attempts.error
        if not model_is_up and isinstance(error, Overloaded) and not is_draining_refusal(error):  # it has gone since
            error = None
        may_queue = ticket is not None and not ticket.is_overdue(now)  # other routers may have filled its verifier
        waits_for_capacity = model_is_up and (running or (may_queue and isinstance(error, Overloaded)))
        if waits_for_capacity:  # this time must not use up the grace period of a later outage
            session.attempts.end_grace()
        grace_ends_at = (
            math.inf if waits_for_capacity else session.attempts.begin_grace(now) + self._state.policy.grace_s
        )
        fail_fast = not (running or waits_for_capacity) and (error is None or isinstance(error, Overloaded))
        if fail_fast or now >= grace_ends_at:
            if is_replaced:
                error = replaced_model_error(model_id)
            elif error is not None and is_draining_refusal(error):  # as after its announcement, which may come later
                error = Unavailable(DRAINING)
            condition = "has free capacity" if model_is_up else "is up"
            capable = f" that supports {' and '.join(options)}" if options else ""
            message = f"no verifier of model {model_id!r}{capable} {condition}"
            self._leases.fail(session, error or Unavailable(message))
            return
        session.attempts.refused_by.clear()
        self._state.unplaced[session.session_id] = session
        retry_at = now + self._leases.backoff_s(session.attempts.count_retry(Side.VERIFIER))
        if _precedes_the_queue(session):
            retry_at = min(retry_at, now + BEGUN_RETRY_S)
        if not model_is_up:
            retry_at = min(retry_at, grace_ends_at)
        self._leases.schedule_placement(session, Side.VERIFIER, retry_at, self.place)

    def _fail_over(self, session: Session, now: float, reason: str, *, release: bool = False) -> None:
        """Move a session to another verifier. ``reason`` completes the error message "the verifier ..."."""
        message = f"the verifier {reason}"
        session.attempts.record_error(Unavailable(message))
        session.attempts.record_failover(message, session.verifier.worker if session.verifier else "")
        self._records.round_lost(session, VerifierChange(message, left_verifier=session.attempts.left_verifier))
        self._leases.drop(session, Side.VERIFIER, release=release)
        session.enter(Phase.OPENING)
        self.place(session, now)

    def try_migrate(self, session: Session, lease: Lease, now: float) -> bool:
        """Between rounds, start migrating a session off a draining verifier. Returns False if it stays for now."""
        if not self._state.workers.verifiers[lease.worker].draining or now < session.attempts.next_migration_at:
            return False
        target = self._select(session, now)
        if target is None or target.info.numerics_class != session.numerics_class or self._is_suspect(target, now):
            if session.attempts.refused_by:  # all candidates refused: back off instead of retrying after every round
                session.attempts.postpone_migration(now + self._state.policy.retry_max_s)
            return False
        self._leases.drop(session, Side.VERIFIER, release=False)
        session.attempts.record_failover(DRAINING, lease.worker)
        session.begin_migration(lease)
        self.open_on(target, session, now)
        return True

    def _abort_migration(self, session: Session, lease: Lease, now: float) -> None:
        """Continue on the draining verifier after a failed migration."""
        self._state.workers.verifiers[lease.worker].sessions.add(session.session_id)
        session.return_to(lease)
        self._resume(session, now)

    def reopen(self, session: Session, now: float, *, release: bool = False) -> None:
        """Reopen a session, on any verifier, after its verifier lost it or got out of sync.

        ``release`` is for a verifier that may still hold it, and would until its time to live has passed.
        """
        session.attempts.count_reopen()
        self._state.counters.verifier_resyncs += 1
        self._fail_over(session, now, "failed to continue the session", release=release)
