"""A worker's end of bidirectional calls, such as a router's round stream."""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from contextlib import asynccontextmanager
from typing import Any, Protocol

from paceline.common.runtime.rpc.calls import Context, abort_on_error
from paceline.common.runtime.tasks import cancel_and_wait
from paceline.common.types.errors import InvalidRequest

MAX_UNSENT = 1024  # messages; more than any credit, so a full queue means that the router is stuck


class ResponseStream(Protocol):
    """The response side of a call. It may deliver queued messages after ``close``."""

    def close(self) -> None: ...


@asynccontextmanager
async def reading(
    requests: Coroutine[Any, Any, None], responses: ResponseStream, context: Context
) -> AsyncIterator[None]:
    """Run the ``requests`` reader concurrently with the block, which sends the responses.

    The responses are closed when the reader ends, and the reader is cancelled when the block ends. An error in either
    aborts the call.
    """
    reader = asyncio.create_task(requests)
    reader.add_done_callback(lambda _: responses.close())
    try:
        async with abort_on_error(context):
            yield
            if reader.done() and not reader.cancelled():
                reader.result()
    finally:
        await cancel_and_wait(reader)


class RouterStream(ABC):
    def __init__(self, max_unsent: int = MAX_UNSENT) -> None:
        self.router_id = ""  # set by the first message
        self.num_received_tasks = 0
        self.failure: Exception | None = None  # set if the stream ended abnormally
        self._unsent: asyncio.Queue[Any] = asyncio.Queue(max_unsent + 1)
        self._max_unsent = max_unsent
        self._closed = False

    def name(self, router_id: str) -> None:
        """Bind the stream to a router. Raises InvalidRequest if the id is empty or differs from the bound one."""
        if not router_id or self.router_id not in ("", router_id):
            raise InvalidRequest("router_id", expected=self.router_id or "a router id", got=router_id)
        self.router_id = router_id

    def send(self, message: Any) -> None:
        """Queue a message, or call ``_overflow`` if the router has stopped reading."""
        if self._closed:
            return
        if self._unsent.qsize() >= self._max_unsent:
            self._overflow(message)
            return
        self._unsent.put_nowait(message)

    def close(self) -> None:
        """End the stream after what is queued."""
        if not self._closed:
            self._closed = True
            self._unsent.put_nowait(None)  # the queue has one spare slot for this sentinel

    async def __aiter__(self) -> AsyncIterator[Any]:
        """Yield messages until closed, then raise ``failure`` if it is set."""
        while (message := await self._unsent.get()) is not None:
            yield message
        if self.failure is not None:
            raise self.failure

    @abstractmethod
    def _overflow(self, message: Any) -> None:
        """Handle a message that does not fit in the queue."""


class Streams:
    """All open router streams. ``drain_notice`` is the message that announces draining."""

    def __init__(self, make: Callable[[], RouterStream], drain_notice: Any) -> None:
        self._make = make
        self._drain_notice = drain_notice
        self._open: list[RouterStream] = []
        self._draining = False

    def add(self) -> RouterStream:
        stream = self._make()
        self._open.append(stream)
        if self._draining:
            stream.send(self._drain_notice)
        return stream

    def notify_draining(self) -> None:
        """Send the drain notice to all current and future streams."""
        self._draining = True
        for stream in self._open:
            stream.send(self._drain_notice)

    def remove(self, stream: RouterStream) -> bool:
        """Remove a stream and return whether it was its router's last.

        A router that reconnects may open its next stream before the end of the last one is noticed.
        """
        self._open.remove(stream)
        return bool(stream.router_id) and self.latest(stream.router_id) is None

    def close(self) -> None:
        """End all streams after what is queued."""
        for stream in self._open:
            stream.close()

    def __iter__(self) -> Iterator[RouterStream]:
        """Every open stream, including those whose router has not sent a message yet."""
        return iter(self._open)

    def latest(self, router_id: str) -> RouterStream | None:
        """Return a router's newest stream, or None if it has disconnected."""
        return next((stream for stream in reversed(self._open) if stream.router_id == router_id), None)
