"""Runs a generation request and sends its response, as one JSON body or as server-sent events."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from paceline.common.runtime.http.chunk_writer import ChunkWriter
from paceline.common.runtime.http.errors import dump
from paceline.common.runtime.http.large_json import PIECE_BYTES, LargeJson, dump_pieces
from paceline.common.runtime.threads.offload import offload
from paceline.common.types.requests import Chunk, Request, RouteChoice, Started, StreamEvent
from paceline.router.backend import Backend
from paceline.router.http.choices import ChoiceEvent, generate_choices
from paceline.router.http.event_stream import HEADERS as STREAM_HEADERS
from paceline.router.http.event_stream import EventStream
from paceline.router.http.idempotency import Attempt
from paceline.router.http.requests import ParsedRequest
from paceline.router.keep_alive import Write, keeping_alive
from paceline.router.tenants.meter import Meter

log = logging.getLogger(__name__)

ROUTE_HEADER = "x-paceline-route"
FALLBACK_HEADER = "x-paceline-fallback"  # why the selected model did not answer

ErrorResponse = Callable[[Exception, Mapping[str, str]], Response]  # takes the headers to include
_MakeChunks = Callable[[], Sequence[Mapping[str, Any]]]


class OutputBuilder(Protocol):
    """Converts the router's events into the response format of one endpoint.

    Calls never overlap, but any may run in another thread, except for adding ``Started``.
    """

    named_events: bool
    """If true, each server-sent event is named after its ``type``. Otherwise the stream ends with ``[DONE]``."""

    @property
    def finished(self) -> bool:
        """Whether every choice has completed."""

    def add_event(self, index: int, event: StreamEvent) -> None:
        """Record an event of choice ``index``."""

    def add_text(self, index: int, output: Chunk) -> bytes | None:
        """If the output only continues a text, record it and return its server-sent event. Otherwise do nothing.

        This is the usual case. The result equals that of ``add_event`` and ``chunks``, which take much longer.
        """

    def body(self) -> dict[str, Any]:
        """Return the body of a non-streaming response."""

    def chunks(self, index: int, event: StreamEvent) -> Sequence[Mapping[str, Any]]:
        """Return the stream chunks for the event that was just added."""

    def keep_alive_chunks(self, request_id: str, model: str) -> Sequence[Mapping[str, Any]]:
        """Return chunks that add no output. Agents' idle timers count only what they parse, which a comment is not.

        They may precede ``Started``, so ``model`` is the one that is expected to answer.
        """

    def error_chunks(self, error: Exception) -> Sequence[Mapping[str, Any]]:
        """Return the last chunks of a failed stream, which make the vendor's SDK raise."""


@dataclass(slots=True)
class GenerationResponse:
    """An ASGI response that runs one router request per choice, and cancels them when the client disconnects.

    Nothing is sent before the first event or keep-alive, so that a rejected request gets its own HTTP status.
    """

    backend: Backend
    requests: Sequence[Request]
    builder: OutputBuilder
    parsed: ParsedRequest
    meter: Meter
    error_response: ErrorResponse
    request_id_headers: Sequence[str]
    echoes_request: bool  # the response repeats parts of the request, which may be large
    keep_alive_s: float
    on_start: Callable[[Started], None]  # called with the first one, before the builder sees it
    store: Callable[[], Awaitable[None]] | None = None  # awaited before the ending is sent, and after any response
    attempt: Attempt | None = None  # if the request has an idempotency key
    _has_started: bool = field(default=False, init=False)
    _awaits_event: bool = field(default=True, init=False)  # all chunks so far are sent, so the builder is free
    _unaudited: bool = field(default=False, init=False)
    _route_headers: dict[str, str] = field(default_factory=dict, init=False)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        self.meter.expect(self.requests, buffered=not self.parsed.stream)
        responding = asyncio.ensure_future(self._respond(scope, receive, send))
        responding.add_done_callback(lambda _: self.meter.close())
        disconnected = asyncio.ensure_future(_wait_for_disconnect(receive))
        try:
            await asyncio.wait((responding, disconnected), return_when=asyncio.FIRST_COMPLETED)
            if responding.done() or self._outlives_client:
                await responding
            else:
                log.debug("request %s: the client disconnected", self.requests[0].request_id)
        finally:
            responding.cancel()
            disconnected.cancel()
            try:
                await asyncio.gather(responding, disconnected, return_exceptions=True)
            finally:
                if self.attempt is not None:
                    self.attempt.end(is_charged=bool(self.meter.billed_prompts))
            if self.store is not None:
                await self.store()

    @property
    def _outlives_client(self) -> bool:
        """A client that timed out will repeat its idempotency key, and should get the answer that it pays for."""
        return self.attempt is not None and self.attempt.keeps_answer and self.meter.buffered and self.meter.has_begun

    async def _keep_answer(self, headers: Mapping[str, str], pieces: Sequence[bytes] = ()) -> None:
        """Store the answer to an idempotency key, before the client has all of it. ``pieces`` are its last bytes."""
        if self.attempt is not None:
            for piece in pieces:
                self.attempt.record(piece)
            self.attempt.complete(self._identifying_headers() | dict(headers))
            await self.attempt.settle(is_charged=True)

    def _identifying_headers(self) -> dict[str, str]:
        return dict.fromkeys(self.request_id_headers, self.requests[0].request_id) | self._route_headers

    def _headers(self) -> dict[str, str]:
        return self._identifying_headers() | self.meter.rate.headers()

    def _stream_headers(self) -> dict[str, str]:
        """A keep-alive can precede ``Started``, so the route is taken from each choice's current attempt."""
        for choice in self.meter.choices:
            self._add_route(choice.fact.request.route)
        return self._headers()

    async def _respond(self, scope: Scope, receive: Receive, send: Send) -> None:
        record = None if self.attempt is None else self.attempt.record
        stream = EventStream(send, self._stream_headers, ChunkWriter.of(scope), record)
        response = None
        try:
            async with aclosing(generate_choices(self.backend, self.meter)) as events:
                if self.parsed.stream:
                    await self._send_stream(events, stream)
                else:
                    response = await self._collect(events)
        except Exception as error:  # noqa: BLE001 - both branches report it, and log unexpected ones
            if stream.started:
                await stream.write(self._error_frames(error))
            else:
                self.meter.close(failed=True)
                response = self.error_response(self.parsed.client_error(error), self._headers())
            if self.attempt is not None:
                is_waived = self.meter.buffered and self.meter.num_completed < len(self.requests)
                await self.attempt.settle(is_charged=bool(self.meter.billed_prompts) and not is_waived)
        await (stream.end() if response is None else response(scope, receive, send))

    def _add_event(self, index: int, event: StreamEvent) -> None:
        if isinstance(event, Started):
            self._start(event)
        else:
            self._unaudited |= event.unaudited
        self.builder.add_event(index, event)

    def _start(self, started: Started) -> None:
        self._add_route(started.route)
        if not self._has_started:
            self._has_started = True
            self.on_start(started)

    def _add_route(self, route: RouteChoice | None) -> None:
        if route is not None:
            self._route_headers[ROUTE_HEADER] = route.alias
            if route.failed:
                self._route_headers[FALLBACK_HEADER] = route.failed[0].reason

    async def _add_edge_event(self, index: int, event: StreamEvent, events: AsyncIterator[object]) -> None:
        if self.parsed.echo and isinstance(event, Chunk) and event.index == 0:  # this decodes the prompt
            await offload(self.requests[0].tenant, partial(self._add_event, index, event))
        else:
            self._add_event(index, event)
        if self.store is not None and self.builder.finished:
            await anext(events, None)  # frees the request's slot, since the write may have to wait
            await self.store()

    async def _collect(self, events: AsyncIterator[list[ChoiceEvent]]) -> Response:
        async for batch in events:  # exhaust it: closing it early would count as a cancellation
            for index, event in batch:
                await self._add_edge_event(index, event, events)
        assert self.builder.finished, "the router's events ended without Completed"
        has_logprobs = self.parsed.sampling.logprobs is not None or self.parsed.return_prompt_logprobs
        if not (self.echoes_request or has_logprobs or len(self.requests) > 1):
            pieces = [dump(self._marked(self.builder.body()))]
        else:
            pieces = await offload(self.requests[0].tenant, lambda: dump_pieces(self._marked(self.builder.body())))
        await self._keep_answer({"content-type": LargeJson.media_type}, pieces)
        return LargeJson(pieces, self._headers())

    async def _send_stream(self, events: AsyncIterator[list[ChoiceEvent]], stream: EventStream) -> None:
        """A failed stream has no ``[DONE]``, so clients cannot mistake it for complete."""
        async with keeping_alive(stream.write, partial(self._keep_alive, stream), self.keep_alive_s) as write:
            async for batch in events:
                self._awaits_event = False
                frames = b""
                for index, event in batch:
                    if isinstance(event, Chunk) and event.index:
                        frames += self._output_frames(index, event)
                        if len(frames) < PIECE_BYTES:
                            continue
                        await write(frames)
                        await asyncio.sleep(0)  # a backlog of log probabilities must not block the event loop
                    else:
                        if frames:
                            await write(frames)
                        await self._add_edge_event(index, event, events)
                        await write(b"")
                        await self._send_edge(partial(self.builder.chunks, index, event), write)
                        stream.flush()
                    frames = b""
                if frames:
                    await write(frames)
                self._awaits_event = True
        assert self.builder.finished, "the router's events ended without Completed"
        if not self.builder.named_events:
            await stream.write(b"data: [DONE]\n\n")
        stream.flush()
        await self._keep_answer(STREAM_HEADERS)

    def _output_frames(self, index: int, output: Chunk) -> bytes:
        self._unaudited |= output.unaudited
        if not self._unaudited and (frame := self.builder.add_text(index, output)) is not None:
            return frame
        frames = b""
        for part in output.split() if self.parsed.has_round_events else (output,):
            self.builder.add_event(index, part)
            for chunk in self.builder.chunks(index, part):
                frames += self._frame(chunk)
        return frames

    async def _keep_alive(self, stream: EventStream) -> None:
        is_between_events = self._awaits_event and not self.builder.finished
        model = next((choice.fact.model for choice in self.meter.choices), "") or self.parsed.model
        if is_between_events and (chunks := self.builder.keep_alive_chunks(self.requests[0].request_id, model)):
            await self._send_edge(lambda: chunks, stream.write)
        else:
            await stream.comment()

    def _error_frames(self, error: Exception) -> bytes:
        return b"".join(map(self._frame, self.builder.error_chunks(self.parsed.client_error(error))))

    async def _send_edge(self, make_chunks: _MakeChunks, write: Write[bytes]) -> None:
        """Send chunks that may echo the request: a keep-alive, or those of a choice's start, first round or end."""
        if not self.echoes_request:
            await write(b"".join(map(self._frame, make_chunks())))
            return
        for piece in await offload(self.requests[0].tenant, partial(self._frame_pieces, make_chunks)):
            await write(piece)
            await asyncio.sleep(0)

    def _frame_pieces(self, make_chunks: _MakeChunks) -> list[bytes]:
        pieces = []
        for chunk in make_chunks():
            first, *rest = dump_pieces(self._marked(chunk))
            pieces += [self._frame_start(chunk) + first, *rest]
            pieces[-1] += b"\n\n"
        return pieces

    def _frame(self, chunk: Mapping[str, Any]) -> bytes:
        return self._frame_start(chunk) + dump(self._marked(chunk)) + b"\n\n"

    def _frame_start(self, chunk: Mapping[str, Any]) -> bytes:
        return f"event: {chunk['type']}\ndata: ".encode() if self.builder.named_events else b"data: "

    def _marked(self, content: Mapping[str, Any]) -> Mapping[str, Any]:
        """Mark every chunk from the first unaudited token on, because a client may stop reading at any of them."""
        if not self._unaudited:
            return content
        return {**content, "paceline": {**content.get("paceline", {}), "unaudited": True}}


async def _wait_for_disconnect(receive: Receive) -> None:
    while (await receive())["type"] != "http.disconnect":
        pass
