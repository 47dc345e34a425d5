"""With latency targets, keeps new sessions in their model's ``OverloadQueue`` until a verifier can take them.

A held session is unknown to the other parts of the state machine and to the workers.
A resumed one is never held, since its client is in the middle of an answer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from paceline.placement.load import VerifierLoad
from paceline.placement.overload_queue import HeldRequest, OverloadQueue
from paceline.placement.start import LatencyTargets
from paceline.router.rounds.counters import QueueTotals
from paceline.router.rounds.sessions.session import Session
from paceline.router.rounds.shared_state import RoundsState
from paceline.router.rounds.verifier_placement import VerifierPlacement
from paceline.router.rounds.workers.table import KnownVerifier
from paceline.types.errors import PacelineError
from paceline.types.facts import RoundFact

POLL_S = 0.05  # room also appears without a message, as during a long prefill

Start = Callable[[Session, float, str], None]  # the last argument is a verifier's address, or empty for any


class Holding:
    def __init__(self, state: RoundsState, targets: LatencyTargets, verifiers: VerifierPlacement, start: Start) -> None:
        self.held: dict[str, HeldRequest[Session]] = {}  # by session id
        self.totals: dict[tuple[str, str], QueueTotals] = {}
        self._state = state
        self._targets = targets
        self._verifiers = verifiers
        self._start = start
        self._queues: dict[str, OverloadQueue[Session]] = {}  # by model
        self._served_at: dict[str, float] = {}  # when each model was last seen with a verifier
        self._is_polling = False

    def submit(self, session: Session, now: float) -> None:
        spec = session.spec
        verifiers = self._state.workers.serving(session.model.model_id, session.max_seq_len, session.required_options)
        if spec.lease_epoch or spec.committed or not verifiers:
            self._start(session, now, "")
            return
        prefill = self._verifiers.expected_prefill(session)
        request = HeldRequest(session, prefill, session.times.last_commit_at, spec.tenant, spec.quota, spec.has_begun)
        if session.model.model_id not in self._queues:
            self._queues[session.model.model_id] = OverloadQueue(self._targets, self._candidates)
        queue = self._queues[session.model.model_id]
        queue.add(request, [verifier.load for verifier in verifiers])
        self.held[session.session_id] = request
        self._served_at[session.model.model_id] = now
        self._count(request, "offered")
        self._start_on(verifiers, queue, now)
        self._keep_polling(now)

    def remove(self, session_id: str) -> bool:
        """Return whether the session was held."""
        request = self.held.pop(session_id, None)
        if request is not None:
            self._queues[request.key.model.model_id].remove(request)
        return request is not None

    def refuse_one(self, tenant: str | None, now: float) -> None:
        """Refuse a late request, of the given tenant or of any, to free its concurrency slot for a new one."""
        for queue in self._queues.values():
            if (request := queue.most_expendable(tenant, now)) is not None:
                self.remove(request.key.session_id)
                self._fail(request.key, self._targets.refusal())
                return

    def step_ended(self, address: str, facts: Sequence[RoundFact], now: float) -> None:
        """Measure the verifier's inter-token latency, and give it what it has room for."""
        verifier = self._state.workers.verifiers.get(address)
        if verifier is None or (queue := self._queues.get(verifier.info.model_id)) is None:
            return
        num_rounds = 0
        num_tokens = 0
        gaps_s = 0.0
        for fact in facts:
            if fact.committed is None or fact.placement is not None:
                continue
            num_rounds += 1
            num_tokens += len(fact.committed.verdict.tokens)
            gaps_s += fact.since_s
            if self.held and (session := self._state.sessions.get(fact.session_id)) is not None:
                queue.charge(session.spec.tenant, len(fact.committed.verdict.tokens))
        if num_tokens:
            verifier.load.record_rounds(num_rounds, num_tokens, gaps_s, now)
        self._start_on([verifier], queue, now)

    def _start_on(self, verifiers: Sequence[KnownVerifier], queue: OverloadQueue[Session], now: float) -> None:
        if not queue.requests:
            return
        self._verifiers.place_waiting(now)  # sessions that lost their verifier come before new ones
        loads = [verifier.load for verifier in verifiers if verifier.serving and verifier.has_capacity]
        for request, verifier in queue.take_startable(loads, now):
            del self.held[request.key.session_id]
            self._count(request, "placed")
            self._start(request.key, now, verifier.address)

    def _keep_polling(self, now: float) -> None:
        if self.held and not self._is_polling:
            self._is_polling = True
            self._state.schedule(now + POLL_S, self._poll)

    def _poll(self, now: float) -> None:
        self._is_polling = False
        self._keep_polling(now)
        self._served_at |= {model: now for model in self._queues if self._state.workers.serves(model, ())}
        for request in list(self.held.values()):
            session = request.key
            deadline = session.deadline
            if now >= deadline.expiry(session.times.advanced_at):
                self.remove(session.session_id)
                self._fail(session, deadline.error(now))
            elif now >= self._served_at[session.model.model_id] + self._state.policy.grace_s:
                self.remove(session.session_id)
                self._start(session, now, "")  # it fails like a new request, so that a route can fall back
        for model, queue in self._queues.items():
            self._start_on(self._state.workers.serving(model), queue, now)
            for request in queue.take_refused(now):
                del self.held[request.key.session_id]
                self._fail(request.key, self._targets.refusal())

    def _count(self, request: HeldRequest[Session], stage: str) -> None:
        key = request.key.model.model_id, stage
        earlier = self.totals.get(key) or QueueTotals(*key)
        self.totals[key] = QueueTotals(*key, earlier.requests + 1, earlier.prefill_tokens + request.expected_tokens)

    def _fail(self, session: Session, error: PacelineError) -> None:
        self._state.counters.answers_failed += 1
        self._state.actions.events.append((session.session_id, error))

    def _candidates(self, session: Session, now: float) -> list[VerifierLoad]:
        return [verifier.load for verifier in self._verifiers.candidates(session, now)]
