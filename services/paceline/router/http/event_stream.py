"""Writes server-sent events to an ASGI connection."""

from collections.abc import Callable, Mapping

from starlette.types import Send

from paceline.common.runtime.http.chunk_writer import ChunkWriter

COMMENT = b": keep-alive\n\n"
HEADERS = {
    "content-type": "text/event-stream; charset=utf-8",
    "cache-control": "no-cache",
    "x-accel-buffering": "no",  # nginx would otherwise buffer the stream
}


class EventStream:
    """The status and ``headers`` are sent with the first bytes. Until then, another response can take its place."""

    def __init__(
        self,
        send: Send,
        headers: Callable[[], Mapping[str, str]],
        writer: ChunkWriter | None = None,
        record: Callable[[bytes], None] | None = None,
    ) -> None:
        self.started = False
        self._send = send
        self._writer = writer
        self._headers = headers
        self._record = record
        self._within_event = False

    async def write(self, piece: bytes) -> None:
        """Send events, or a part of one. An empty piece only starts the response."""
        if not self.started:
            self.started = True
            headers = {**HEADERS, **self._headers()}
            raw_headers = [(key.encode("latin-1"), value.encode("latin-1")) for key, value in headers.items()]
            await self._send({"type": "http.response.start", "status": 200, "headers": raw_headers})
        if piece:
            self._within_event = not piece.endswith(b"\n\n")
            if self._record is not None:
                self._record(piece)
            if self._writer is None or not self._writer.try_write(piece):
                await self._send({"type": "http.response.body", "body": piece, "more_body": True})

    async def comment(self) -> None:
        """Send bytes that only proxies notice, unless they would split an event."""
        if not self._within_event:
            await self.write(COMMENT)

    def flush(self) -> None:
        if self._writer is not None:
            self._writer.flush()

    async def end(self) -> None:
        self.flush()
        await self._send({"type": "http.response.body", "body": b""})
