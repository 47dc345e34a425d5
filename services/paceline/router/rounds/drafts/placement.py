"""Chooses the draft worker and drafter of each session, within the limits that guardrails set.

Sessions leave a draining draft worker immediately, and a round that was waiting for its drafts proceeds without them.
"""

from collections import defaultdict

from paceline.common.types.capabilities import VLLM
from paceline.common.types.messages import HEAD
from paceline.common.types.moving_average import Ema
from paceline.common.types.workers import DrafterInfo, DraftInfo, HeadInfo, Side, versioned
from paceline.router.rounds.drafts.heads import DraftSources, draft_sources
from paceline.router.rounds.drafts.prefill import defers_prefill
from paceline.router.rounds.drafts.relay import Relay
from paceline.router.rounds.leasing import Leasing
from paceline.router.rounds.sessions.session import Phase, Session
from paceline.router.rounds.shared_state import RoundsState
from paceline.router.rounds.workers.table import KnownDraftWorker
from paceline.speculation.head import shared_acceptance
from paceline.speculation.request_pricing import DrafterStats
from paceline.speculation.steering import ANY, DraftLimits, Scope, Steering

DEFERRED_TOKENS_PER_SESSION = 4  # for each other one in the step
MAX_DEFERRED_TOKENS = 32  # at a time, since the load and the guardrails may change


class DraftPlacement:
    def __init__(self, state: RoundsState, leases: Leasing, relay: Relay) -> None:
        self._state = state
        self._leases = leases
        self._relay = relay
        self._steering = Steering()
        self._drafter_stats: dict[tuple[str, DrafterInfo], DrafterStats] = {}  # by target model and drafter
        self._head_acceptance: dict[HeadInfo | None, Ema] = defaultdict(shared_acceptance)

    def up(self, address: str, info: DraftInfo, router_id: str, now: float) -> None:
        self.down(address, now)
        self._state.workers.draft_worker_up(address, info, router_id)
        for session in [session for session in self._state.sessions.values() if session.draft is None]:
            self.place(session, now)

    def down(self, address: str, now: float) -> None:
        """Handle a lost connection to a draft worker. Its sessions run without drafts until they have another."""
        lost = self._state.workers.down(Side.DRAFT, address, now)
        self._state.counters.drafts_lost += bool(lost)
        for session_id in sorted(lost):
            self.switch(self._state.sessions[session_id], now, release=False)

    def draining(self, address: str, now: float) -> None:
        """Mark a draft worker as draining. Its sessions run without drafts until they have another."""
        worker = self._state.workers.draft_workers[address]
        worker.mark_draining()
        for session_id in sorted(worker.sessions):
            self.switch(self._state.sessions[session_id], now, release=True)

    def versions_changed(self, address: str, versions: tuple[DrafterInfo, ...], now: float) -> None:
        """New versions serve new sessions. Those of an unloaded version move to the next best drafter."""
        worker = self._state.workers.draft_workers[address]
        unloaded = worker.replace_versions(versions)
        self._drafter_stats = {key: stats for key, stats in self._drafter_stats.items() if key[1] not in unloaded}
        for modes in self._state.modes.values():
            modes.forget(unloaded)
        for session in [self._state.sessions[session_id] for session_id in sorted(worker.sessions)]:
            if session.draft is not None and session.draft.drafter in unloaded:
                self.switch(session, now, release=True)

    def place(self, session: Session, now: float) -> None:
        """Open the session on a draft worker if it needs one. If none is available, retry later."""
        session.request_drafter(self._sources(session).remote_drafter)
        if session.remote_drafter is None:
            return
        found = self._select_drafter(session, session.remote_drafter, now)
        if found is None:
            self._leases.schedule_placement(session, Side.DRAFT, now + self._state.policy.retry_max_s, self.place)
            return
        instead = self._limits(session, found[0].address, found[1]).fallback
        fallback = self._select_drafter(session, instead, now) if instead else None
        worker, drafter = fallback or found
        stats = self._drafter_stats.setdefault((session.model.model_id, drafter), DrafterStats())
        session.use_drafter(drafter, stats)
        if num_tokens := self._tokens_before_lookups(session):
            session.slot.defer_opening(len(session.tokens) + min(num_tokens, MAX_DEFERRED_TOKENS))
            return
        session.slot.record_copying(session.round_id)
        deferred = defers_prefill(session, worker.address, drafter, self._state)
        name = versioned(drafter.name, drafter.model_id) if drafter.is_learned else drafter.name
        lease = self._leases.open(session, worker, name, defer_prefill=deferred)
        lease.assign(drafter, worker.info.incarnation, is_fallback=fallback is not None)
        lease.limit(self._limits(session, worker.address, drafter))
        self._limit_head(session)
        if not worker.breaker.closed:
            self._watch_probe(session, worker, now)

    def unresponsive(self, address: str, router_id: str, now: float) -> None:
        """Open a worker's circuit breaker and move its sessions, unless the call was made on an earlier connection."""
        worker = self._state.workers.draft_workers.get(address)
        if worker is not None and worker.router_id == router_id:
            worker.breaker.trip(now)
            for session in [self._state.sessions[session_id] for session_id in sorted(worker.sessions)]:
                is_open = session.draft is not None and session.draft.incarnation  # other opens fail by themselves
                if is_open and self._has_alternative(session, worker):
                    self.switch(session, now, release=True)

    def open_failed(self, session: Session, now: float) -> None:
        delay_s = self._leases.backoff_s(session.attempts.count_retry(Side.DRAFT))
        self._leases.schedule_placement(session, Side.DRAFT, now + delay_s, self.place)

    def timed_out(self, session: Session, sent_at: float, now: float) -> None:
        """Record a missed deadline. If that opens the circuit breaker, move the worker's sessions if possible."""
        worker = self._state.workers.draft_workers.get(session.draft.worker) if session.draft is not None else None
        if worker is None or not worker.breaker.record_timeout(sent_at, now):
            return
        if self._has_alternative(session, worker):
            for session_id in sorted(worker.sessions):
                self.switch(self._state.sessions[session_id], now, release=True)

    def check_verifier(self, session: Session, now: float) -> None:
        """Adapt to the session's new verifier, which may have another head or lack the features of its drafter."""
        feed = session.draft.feed if session.draft is not None else None
        if feed is not None and feed.projector not in session.model.projectors:
            self.switch(session, now, release=True)
        self._review_sources(session, now)
        if session.only_looks_up:
            self.open_deferred(session, now)

    def steer(self, steering: Steering, now: float) -> None:
        """Apply new guardrail decisions from each session's next round on, switching drafters where necessary."""
        if steering == self._steering:
            return
        self._steering = steering
        for session in self._state.sessions.values():
            lease = session.draft
            if lease is not None and lease.drafter is not None:
                limits = self._limits(session, lease.worker, lease.drafter)
                if limits != lease.limits:
                    self._relay.recall(session)
                lease.limit(limits)
                deprioritised = lease.drafter.model_id in steering.deprioritised(session.session_id)
                withdrawn = lease.drafter.is_learned and lease.drafter.model_id not in self._versions(session)
                if lease.is_fallback or withdrawn or deprioritised or lease.limits.fallback:
                    self.switch(session, now, release=True)
            self._review_sources(session, now)

    def switch(self, session: Session, now: float, *, release: bool) -> None:
        """Drop the draft lease and look for another draft worker. Rounds run without drafts meanwhile."""
        self._relay.recall(session)
        self._leases.drop(session, Side.DRAFT, release=release)
        if session.phase is Phase.DRAFTING:
            self._state.finish_drafting(session, now)
        self.place(session, now)

    def open_deferred(self, session: Session, now: float) -> None:
        session.slot.defer_opening(None)
        if session.draft is None and Side.DRAFT not in session.attempts.scheduled:
            self.place(session, now)

    def _tokens_before_lookups(self, session: Session) -> int:
        """Return how many more output tokens to wait for before opening a lookup-only session on a draft worker.

        On vLLM, sending and indexing the prompt must not delay the first token. If the verifier has a head with its own
        lookups, remote lookups gain little, and less in a large batch, so only a long answer is worth the CPU time.
        """
        is_on_gpu = self._state.model_of(session).capabilities.engine == VLLM
        if not (is_on_gpu and session.only_looks_up and session.is_auto):
            return 0
        if not session.started or session.verifier is None:
            return int(not session.started)
        if not session.max_lookup_drafts:
            return 0
        num_others = max(0, self._state.workers.verifiers[session.verifier.worker].step.sessions - 1)
        return max(0, 1 + DEFERRED_TOKENS_PER_SESSION * num_others - session.output_len)

    def _has_alternative(self, session: Session, worker: KnownDraftWorker) -> bool:
        return self._state.workers.has_other_draft_worker(worker.address, session.model, session.remote_drafter or "")

    def _watch_probe(self, session: Session, worker: KnownDraftWorker, now: float) -> None:
        """Move the session if the worker fails again. ``timed_out`` moves none while the breaker is open."""
        lease, times_opened = session.draft, worker.breaker.opened

        def review(at: float) -> None:
            if lease is None or session.draft is not lease or worker.breaker.closed:
                return
            failed_again = not lease.incarnation or worker.breaker.opened > times_opened
            if failed_again and self._has_alternative(session, worker):
                self.switch(session, at, release=True)
            else:
                self._watch_probe(session, worker, at)

        self._state.schedule(now + self._state.policy.retry_max_s, review)

    def _sources(self, session: Session) -> DraftSources:
        is_fallback = session.draft is not None and session.draft.limits.fallback == HEAD
        return draft_sources(session.spec, self._state.model_of(session), self._steering, head_is_fallback=is_fallback)

    def _review_sources(self, session: Session, now: float) -> None:
        if self._sources(session).remote_drafter != session.remote_drafter:
            self.switch(session, now, release=True)
        self._limit_head(session)

    def _limit_head(self, session: Session) -> None:
        max_drafts, _, max_lookups = self._sources(session)
        max_lookups = min(max_lookups, self._state.policy.max_lookup_tokens)
        if (max_drafts, max_lookups) != (session.max_head_drafts, session.max_lookup_drafts):
            session.limit_head(max_drafts, max_lookups, self._head_acceptance[self._state.model_of(session).head])

    def _select_drafter(self, session: Session, name: str, now: float) -> tuple[KnownDraftWorker, DrafterInfo] | None:
        deprioritised = self._steering.deprioritised(session.session_id)
        verifier = self._state.model_of(session)
        probe_at = now if session.pricing is None else None  # a session that has moved is not put at risk again
        found = self._state.workers.select_drafter(verifier, name, deprioritised, probe_at=probe_at)
        if found is None or not self._steering.versions:
            return found
        worker, drafter = found
        return worker, worker.info.version_of(drafter, self._versions(session), verifier)

    def _versions(self, session: Session) -> list[str]:
        if session.spec.sampling.relaxed_acceptance is not None:  # it could output what they learned from others
            return []
        return self._steering.versions_for(session.session_id, Scope(ANY, session.model.model_id, session.spec.tenant))

    def _limits(self, session: Session, address: str, drafter: DrafterInfo) -> DraftLimits:
        scope = Scope(drafter.model_id, session.model.model_id, session.spec.tenant, session.spec.domain)
        with_lookups = self._state.workers.draft_workers[address].info.has_lookups(drafter)
        head = session.model.head.model_id if session.model.head is not None and with_lookups else ""
        has_prediction = bool(session.spec.prediction)
        return self._steering.limits(scope, with_lookups=with_lookups, with_prediction=has_prediction, head=head)
