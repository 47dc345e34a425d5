"""Running an answer for an HTTP client, which may leave at any moment; one that stops reading is made to."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Coroutine, Mapping, Sequence
from contextlib import aclosing
from typing import Any, Protocol

from starlette.types import Receive, Scope, Send

from paceline.router.backend import Backend
from paceline.router.context import REQUEST_ID_HEADER
from paceline.router.http.choices import ChoiceEvent, events_of
from paceline.router.rates import RateLimit
from paceline.runtime.http.errors import Json, dump, error_response
from paceline.types.errors import PacelineError
from paceline.types.requests import Completed, Event, Request, ToolCall

log = logging.getLogger(__name__)

_EVENT_STREAM = {
    "content-type": "text/event-stream; charset=utf-8",
    "cache-control": "no-cache",
    "x-accel-buffering": "no",  # nginx would collect the stream
}


class Reply(Protocol):
    """What a client is told of the router's events."""

    @property
    def complete(self) -> bool:
        """Whether nothing more will come."""
        ...

    @property
    def names_events(self) -> bool:
        """Whether a stream's events go by the ``type`` of their data. Else a last one, [DONE], tells that all came."""
        ...

    def take(self, index: int, event: Event) -> None:
        """Take an event of a choice."""
        ...

    def calls(self, index: int) -> tuple[str, Sequence[ToolCall]]:
        """A choice's session, and the calls of tools in it."""
        ...

    def whole(self) -> dict[str, Any]:
        """The body of an answer that is not streamed."""
        ...

    def chunks(self, index: int, event: Event) -> Sequence[Mapping[str, Any]]:
        """What a stream tells of an event that was taken."""
        ...

    def failure(self, error: Exception) -> Mapping[str, Any]:
        """What a stream ends with that cannot go on."""
        ...


class ClientGone(PacelineError):
    """The client left."""


async def unless_gone(receive: Receive, work: Coroutine[Any, Any, None]) -> None:
    """Run ``work`` until it ends or the client leaves; then it is cancelled, at once. Raises what it raised."""
    working = asyncio.ensure_future(work)
    leaving = asyncio.ensure_future(_gone(receive))
    try:
        await asyncio.wait((working, leaving), return_when=asyncio.FIRST_COMPLETED)
        if not working.done():
            raise ClientGone("the client left")
        working.result()
    finally:
        working.cancel()
        leaving.cancel()
        await asyncio.gather(working, leaving, return_exceptions=True)


async def _gone(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass


class Answering:
    """An ASGI response: one request to the router for each choice, answered whole or as server-sent events.

    Nothing is sent before the first event: a refusal has its own HTTP status.
    """

    def __init__(
        self, backend: Backend, requests: Sequence[Request], answer: Reply, *, stream: bool, rate: RateLimit
    ) -> None:
        self._backend, self._choices, self._answer, self._stream = backend, requests, answer, stream
        self._request_id, self._rate = requests[0].request_id, rate

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await unless_gone(receive, self._run(scope, receive, send))
        except ClientGone as error:
            log.debug("request %s: %s", self._request_id, error)

    @property
    def _headers(self) -> dict[str, str]:
        return {REQUEST_ID_HEADER: self._request_id, **self._rate.headers()}

    async def _run(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with aclosing(events_of(self._backend, self._choices)) as events:
            try:
                self._take(*(first := await anext(events)))
                content = None if self._stream else await self._collect(events)
            except Exception as error:  # noqa: BLE001 - told to the caller; a bug is logged
                await error_response(error, self._headers)(scope, receive, send)
                return
            if content is None:
                await self._send_events(first, events, send)
                return
        await Json(content, headers=self._headers)(scope, receive, send)

    def _take(self, index: int, event: Event) -> None:
        self._answer.take(index, event)
        if isinstance(event, Completed):
            session_id, calls = self._answer.calls(index)
            if calls:
                self._backend.note_calls(session_id, calls)

    async def _collect(self, events: AsyncIterator[ChoiceEvent]) -> dict[str, Any]:
        async for index, event in events:  # to its end: one closed early would be an answer nobody wanted any more
            self._take(index, event)
        assert self._answer.complete, "the router's events ended without Completed"
        return self._answer.whole()

    async def _send_events(self, first: ChoiceEvent, events: AsyncIterator[ChoiceEvent], send: Send) -> None:
        headers = (_EVENT_STREAM | self._headers).items()
        raw = [(key.encode("latin-1"), value.encode("latin-1")) for key, value in headers]
        await send({"type": "http.response.start", "status": 200, "headers": raw})
        async with aclosing(self._chunks(first, events)) as chunks:
            async for chunk in chunks:
                await send({"type": "http.response.body", "body": chunk + b"\n\n", "more_body": True})
        await send({"type": "http.response.body", "body": b""})

    async def _chunks(self, first: ChoiceEvent, events: AsyncIterator[ChoiceEvent]) -> AsyncGenerator[bytes, None]:
        """A stream's events; after an error there is no [DONE], so that no reader takes a part for the whole."""
        try:
            for chunk in self._answer.chunks(*first):
                yield self._framed(chunk)
            async for index, event in events:
                self._take(index, event)
                for chunk in self._answer.chunks(index, event):
                    yield self._framed(chunk)
            assert self._answer.complete, "the router's events ended without Completed"
            if not self._answer.names_events:
                yield b"data: [DONE]"
        except Exception as error:  # noqa: BLE001 - told to the caller; a bug is logged
            yield self._framed(self._answer.failure(error))

    def _framed(self, chunk: Mapping[str, Any]) -> bytes:
        name = f"event: {chunk['type']}\n".encode() if self._answer.names_events else b""
        return name + b"data: " + dump(chunk)
