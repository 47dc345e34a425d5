"""Carries one request's events from the rounds to its client."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from paceline.router.rounds.session import SessionSpec
from paceline.types.messages import Finish
from paceline.types.requests import Completed, Event, Started
from paceline.types.workers import VerifierInfo

HIGH_WATERMARK = 256  # unread events, one per round, at which a session is paused
LOW_WATERMARK = 64  # unread events at which it resumes


class EventQueue:
    """One request's events in order, then its error if any. Rounds add events without waiting for the client.

    ``set_paused`` applies backpressure. No round starts while the session is paused, which bounds the queue.
    """

    def __init__(self, set_paused: Callable[[bool], None]) -> None:
        self._events: deque[Event] = deque()
        self._error: BaseException | None = None
        self._loop = asyncio.get_running_loop()
        self._reader: asyncio.Future[None] | None = None  # at most one, woken every round
        self._set_paused = set_paused
        self._paused = False

    def put(self, event: Event) -> None:
        self._events.append(event)
        self._wake()
        if len(self._events) >= HIGH_WATERMARK and not self._paused:
            self._paused = True
            self._set_paused(True)

    def fail(self, error: BaseException) -> None:
        if self._error is None:
            self._error = error
            self._wake()

    async def get(self) -> Event:
        while not self._events:
            if self._error is not None:
                raise self._error
            self._reader = self._loop.create_future()
            await self._reader
        event = self._events.popleft()
        if self._paused and len(self._events) <= LOW_WATERMARK:
            self._paused = False
            self._set_paused(False)
        return event

    def _wake(self) -> None:
        if self._reader is not None and not self._reader.done():
            self._reader.set_result(None)


def already_finished(spec: SessionSpec, model: VerifierInfo, finish: Finish) -> EventQueue:
    """Return the events of a resumed request whose output was already complete."""
    started = Started(
        request_id=spec.request_id,
        session_id=spec.session_id,
        model=model.model_id,
        fingerprint=model.fingerprint,
        numerics_class=spec.numerics_class or model.numerics_class,
        prompt_tokens=spec.prompt,
        seed=spec.sampling.seed,
        lease_epoch=spec.lease_epoch,
        sampling=spec.sampling,
    )
    queue = EventQueue(lambda _: None)
    queue.put(started)
    queue.put(Completed(finish, len(spec.prompt), len(spec.committed)))
    return queue
