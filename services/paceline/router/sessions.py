"""The running sessions of a router: starts their rounds and queues their events."""

from collections.abc import Callable, Iterable
from functools import partial

from paceline.common.types.errors import NotFound, PacelineError, StaleLease
from paceline.common.types.facts import RequestFact
from paceline.common.types.messages import Finish
from paceline.common.types.requests import Committed, Delivery, Event, Started
from paceline.common.types.workers import VerifierInfo
from paceline.router.affinity_index import AffinityIndex
from paceline.router.event_queue import EventQueue, already_finished
from paceline.router.monitors import Monitors
from paceline.router.pacer import StreamPacer
from paceline.router.placement.ticket import Ticket
from paceline.router.rounds.rounds import Rounds
from paceline.router.rounds.sessions.session import Session, SessionSpec
from paceline.text.codec import TextCodec


class Sessions:
    """``flush`` sends what ``rounds`` has decided to the workers."""

    def __init__(
        self,
        rounds: Rounds,
        monitors: Monitors,
        affinity: AffinityIndex | None,
        pacer: StreamPacer,
        *,
        flush: Callable[[], None],
        clock: Callable[[], float],
    ) -> None:
        self._rounds = rounds
        self._monitors = monitors
        self._affinity = affinity
        self._pacer = pacer
        self._flush = flush
        self._clock = clock
        self._queues: dict[str, EventQueue] = {}
        self._facts: dict[str, RequestFact] = {}

    def serves_other_than(self, tenant: str) -> bool:
        return any(fact.request.tenant != tenant for fact in self._facts.values())

    def bind(self, fact: RequestFact, spec: SessionSpec, codec: TextCodec | None) -> None:
        """Bind the request to its session id. Another tenant must not take over a running session and its records."""
        fact.prompt_tokens = len(spec.prompt)
        previous = self._facts.get(spec.session_id)
        if previous is not None and previous.request.tenant != spec.tenant:
            raise NotFound(f"session {spec.session_id} is not known")
        fact.session_id = spec.session_id
        fact.prompt = spec.prompt
        fact.images = spec.images
        fact.sampling = spec.sampling
        self._monitors.session_started(fact, codec)
        self._facts[spec.session_id] = fact

    def submit(
        self, spec: SessionSpec, model: VerifierInfo, finish: Finish | None, delivery: Delivery, ticket: Ticket | None
    ) -> tuple[EventQueue, Session | None]:
        """Start the session's rounds, unless it had already finished, and return its event queue."""
        session_id, now = spec.session_id, self._clock()
        if (previous := self._queues.pop(session_id, None)) is not None:  # its loss has not been detected yet
            previous.fail(StaleLease(f"session {session_id} was resumed on another stream"))
        queue = EventQueue(delivery, self._pacer, partial(self._set_backpressure, session_id))
        session = None
        if finish is None:
            self._queues[session_id] = queue
            session = self._rounds.submit(spec, model, now, ticket)
        else:
            self._rounds.cancel(session_id, now)
            for event in already_finished(spec, model, finish):
                queue.put(event)
        self._flush()
        return queue, session

    def deliver(self, events: Iterable[tuple[str, Event | PacelineError]]) -> None:
        """Queue the events of a step, each with its session id, and wake the readers whose turn it is."""
        num_rounds = 0
        for session_id, event in events:
            queue = self._queues.get(session_id)
            if queue is None:
                continue
            if isinstance(event, Committed):
                queue.put_round(event)
                num_rounds += 1
            elif isinstance(event, PacelineError):
                queue.fail(event)
            else:
                queue.put(event)
                if isinstance(event, Started):
                    self._share_placement(session_id)
        if num_rounds:
            self._pacer.step_ended(num_rounds)

    def _share_placement(self, session_id: str) -> None:
        session = self._rounds.sessions.get(session_id)
        if self._affinity is not None and session is not None and session.verifier is not None:
            self._affinity.record(session.spec.cache_scope, session.spec.cache_prompt, session.verifier.worker)

    def end(self, fact: RequestFact, queue: EventQueue | None) -> None:
        """Release the session on both workers if it is still running and was not resumed on another stream."""
        session_id = fact.session_id
        if queue is not None and self._queues.get(session_id) is queue:
            del self._queues[session_id]
            self._rounds.cancel(session_id, self._clock())
            self._flush()
        if self._facts.get(session_id) is fact:
            del self._facts[session_id]

    def fail_all(self, error: PacelineError) -> None:
        """End every session. Its end is recorded now, because a slow client may read on after the log is closed."""
        for session_id, queue in list(self._queues.items()):
            queue.fail(error)
            self._rounds.cancel(session_id, self._clock())
        for fact in self._facts.values():
            fact.outcome = fact.outcome or error
            self._monitors.record_end(fact)

    def _set_backpressure(self, session_id: str, paused: bool) -> None:
        self._rounds.set_backpressure(session_id, self._clock(), paused)
        if not paused:
            self._flush()
