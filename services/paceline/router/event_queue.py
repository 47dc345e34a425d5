"""Carries one request's events from the rounds to its client, and groups the rounds into chunks."""

import asyncio
from collections import deque
from collections.abc import Callable

from paceline.common.types.messages import Finish
from paceline.common.types.requests import Chunk, Committed, Completed, Delivery, Event, Started, StreamEvent
from paceline.common.types.workers import VerifierInfo
from paceline.router.pacer import StreamPacer
from paceline.router.rounds.sessions.session import SessionSpec

HIGH_WATERMARK = 256  # unread events, one per round, at which a session is paused
LOW_WATERMARK = 64  # unread events at which it resumes


class EventQueue:
    """One request's events in order, then its error if any. Rounds add events without waiting for the client.

    ``set_paused`` applies backpressure. No round starts while the session is paused, which bounds the queue.
    """

    def __init__(self, delivery: Delivery, pacer: StreamPacer, set_paused: Callable[[bool], None]) -> None:
        self.is_gathering = False
        self._delivery = delivery
        self._pacer = pacer
        self._events: deque[Event] = deque()
        self._num_due = 0  # leading events that the reader is to get without further delay
        self._max_rounds = 1
        self._is_held = False  # the pacer will release it
        self._error: BaseException | None = None
        self._loop = asyncio.get_running_loop()
        self._reader: asyncio.Future[None] | None = None  # at most one
        self._set_paused = set_paused
        self._paused = False

    def start_gathering(self) -> None:
        """Until this is called, each round is a chunk of its own and is due at once."""
        self.is_gathering = True
        self._max_rounds = self._delivery.max_rounds
        has_only_rounds = self._error is None and all(isinstance(event, Committed) for event in self._events)
        if has_only_rounds and not self._delivery.is_stream:  # those that came early wait for a full chunk too
            self._num_due -= self._num_due % self._max_rounds

    def put_round(self, committed: Committed) -> None:
        self._events.append(committed)
        num_events = len(self._events)
        if num_events - self._num_due >= self._max_rounds:
            self._flush()
        elif not self._is_held and self._delivery.is_stream:
            self._is_held = True
            self._pacer.hold(self._release)
        if num_events >= HIGH_WATERMARK and not self._paused:
            self._paused = True
            self._set_paused(True)

    def put(self, event: Started | Completed) -> None:
        self._events.append(event)
        self._flush()

    def fail(self, error: BaseException) -> None:
        if self._error is None:
            self._error = error
            self._flush()

    async def get(self) -> StreamEvent:
        """Wait until an event is due. A round comes with all those that are waiting behind it, as far as they fit."""
        while not self._num_due:
            if self._error is not None:
                raise self._error
            self._reader = self._loop.create_future()
            await self._reader
        events = self._events
        rounds: list[Committed] = []
        while events and len(rounds) < self._max_rounds:
            event = events[0]
            if not isinstance(event, Committed):
                if rounds:
                    break
                events.popleft()
                self._note_read(1)
                return event
            rounds.append(event)
            events.popleft()
        self._note_read(len(rounds))
        return Chunk.of(rounds)

    def _note_read(self, num_events: int) -> None:
        self._num_due = max(0, self._num_due - num_events)
        if self._paused and len(self._events) <= LOW_WATERMARK:
            self._paused = False
            self._set_paused(False)

    def _release(self) -> None:
        self._is_held = False
        self._flush()

    def _flush(self) -> None:
        self._num_due = len(self._events)
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)


def already_finished(spec: SessionSpec, model: VerifierInfo, finish: Finish) -> tuple[Started, Completed]:
    """Return the events of a resumed request whose output was already complete."""
    started = Started(
        request_id=spec.request_id,
        session_id=spec.session_id,
        model=model.model_id,
        fingerprint=model.fingerprint,
        model_digest=spec.model_digest,
        numerics_class=spec.numerics_class or model.numerics_class,
        prompt_tokens=spec.prompt,
        images=spec.images,
        seed=spec.sampling.seed,
        lease_epoch=spec.lease_epoch,
        sampling=spec.sampling,
    )
    return started, Completed(finish, len(spec.prompt), len(spec.committed))
