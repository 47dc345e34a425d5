"""With latency targets, keeps sessions in the fair queue until a verifier can take them, and times that queue.

A held session is unknown to the other parts of the state machine and to the workers.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from paceline.common.types.errors import PacelineError
from paceline.common.types.facts import RoundFact
from paceline.common.types.messages import NGRAM
from paceline.router.placement.fair_queue import FairQueue
from paceline.router.placement.load import VerifierLoad
from paceline.router.placement.ticket import Ticket
from paceline.router.rounds.counters import QueueTotals
from paceline.router.rounds.leasing import Leasing
from paceline.router.rounds.sessions.session import Session
from paceline.router.rounds.shared_state import RoundsState
from paceline.router.rounds.verifier_placement import VerifierPlacement
from paceline.router.rounds.workers.table import KnownVerifier

POLL_S = 0.05  # room also appears without a message, as during a long prefill
OPEN_GRACE_S = 4.0  # past the queue timeout, for a verifier to open a session; HTTP's first keep-alive comes after 5 s

Start = Callable[[Session, float, str], None]  # the last argument is a verifier's address, or empty for any


class Holding:
    def __init__(
        self, state: RoundsState, queue: FairQueue, leases: Leasing, verifiers: VerifierPlacement, start: Start
    ) -> None:
        self.tickets: dict[str, Ticket] = {}  # by session id
        self.sessions: dict[Ticket, Session] = {}
        self._totals: dict[tuple[str, str], QueueTotals] = {}
        self._state = state
        self._queue = queue
        self._leases = leases
        self._verifiers = verifiers
        self._start = start
        self._served_at: dict[str, float] = {}  # when each model was last seen with a verifier
        self._is_polling = False

    def submit(self, session: Session, ticket: Ticket, now: float) -> None:
        model = session.model.model_id
        verifiers = self._verifiers.serving(session)
        if not verifiers and not session.spec.lease_epoch:  # it fails at once, but a resume has a grace period
            self._start(session, now, "")
            return
        ticket.notify(partial(self._refuse, session.session_id))
        prefill = self._verifiers.expected_prefill(session)
        self._queue.hold(ticket, model, prefill, [verifier.load for verifier in verifiers], now)
        self.tickets[session.session_id] = ticket
        self.sessions[ticket] = session
        self._served_at[model] = now
        self._count(model, "offered", ticket)
        self._start_on(model, verifiers, now)
        self.keep_polling(now)

    def remove(self, session_id: str) -> Session:
        ticket = self.tickets.pop(session_id)
        self._queue.leave(ticket)
        return self.sessions.pop(ticket)

    def totals(self) -> tuple[QueueTotals, ...]:
        held = Counter((session.model.model_id, "offered") for session in self.sessions.values())
        return tuple(replace(totals, held=held[key]) for key, totals in self._totals.items())

    def step_ended(self, verifier: KnownVerifier, facts: Sequence[RoundFact], now: float) -> None:
        """Measure the verifier's inter-token latency, and give it what it has room for."""
        num_rounds = 0
        num_tokens = 0
        gaps_s = 0.0
        for fact in facts:
            if fact.committed is not None and fact.placement is None:
                num_rounds += fact.committed.verdict.drafter != NGRAM  # which shares the step of a head's round
                num_tokens += len(fact.committed.verdict.tokens)
                gaps_s += fact.since_s
        if num_tokens:
            verifier.load.record_rounds(num_rounds, num_tokens, gaps_s, now)
        self._start_on(verifier.info.model_id, [verifier], now)

    def keep_polling(self, now: float) -> None:
        if self._queue.num_waiting and not self._is_polling:
            self._is_polling = True
            self._state.schedule(now + POLL_S, self._poll)

    def _start_on(self, model: str, verifiers: Sequence[KnownVerifier], now: float) -> None:
        if not self.sessions:
            return
        self._verifiers.place_waiting(now)  # sessions that lost their verifier come before new ones
        loads = [verifier.load for verifier in verifiers if verifier.serving and verifier.has_capacity]
        for ticket, verifier in self._queue.take_startable(model, loads, partial(self._candidates, now), now):
            self._count(model, "placed", ticket)
            session_id = self.sessions[ticket].session_id
            self._start(self.remove(session_id), now, verifier.address)
            is_unopened = partial(self._is_unopened, session_id, ticket)
            self._state.schedule(ticket.timeout_at + OPEN_GRACE_S, partial(self._give_up, session_id), is_unopened)

    def _is_unopened(self, session_id: str, ticket: Ticket) -> bool:
        session = self._state.sessions.get(session_id)
        return session is not None and session.ticket is ticket and not session.has_begun

    def _give_up(self, session_id: str, now: float) -> None:
        self._leases.fail(self._state.sessions[session_id], self._queue.targets.refusal())

    def _poll(self, now: float) -> None:
        workers = self._state.workers
        self._is_polling = False
        self.keep_polling(now)
        self._served_at |= {model: now for model in self._served_at if workers.serves(model, ())}
        for ticket, session in list(self.sessions.items()):
            if now >= session.deadline.expiry(session.times.advanced_at):
                self._queue.refuse(ticket, session.deadline.error(now))
            elif now >= (served_at := self._served_at[session.model.model_id]) + self._state.policy.grace_s:
                session.attempts.begin_grace(served_at)
                self._start(self.remove(session.session_id), now, "")  # it fails, so that a route can fall back
            elif self._verifiers.is_replaced(session):  # no room will come for it
                self._start(self.remove(session.session_id), now, "")
        for model in self._served_at:
            self._start_on(model, workers.serving(model), now)
        self._queue.refuse_overdue(now)

    def _refuse(self, session_id: str, error: PacelineError | None) -> None:
        assert error is not None, "a held session already has its slot"
        self.remove(session_id)
        self._state.counters.answers_failed += 1
        self._state.actions.events.append((session_id, error))

    def _count(self, model: str, stage: str, ticket: Ticket) -> None:
        earlier = self._totals.get((model, stage)) or QueueTotals(model, stage)
        num_tokens = earlier.prefill_tokens + ticket.expected_tokens
        self._totals[model, stage] = QueueTotals(model, stage, earlier.requests + 1, num_tokens)

    def _candidates(self, now: float, ticket: Ticket) -> list[VerifierLoad]:
        return [verifier.load for verifier in self._verifiers.candidates(self.sessions[ticket], now)]
