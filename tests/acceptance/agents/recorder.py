"""A proxy that records what an agent and the server say to each other."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import shared_socket
from starlette.requests import Request
from starlette.types import ASGIApp, Receive, Scope, Send

_CONNECTION_HEADERS = {b"connection", b"content-length", b"date", b"host", b"transfer-encoding"}
_LAST_EVENTS = (b"data: [DONE]", b"event: response.completed")


@dataclass(slots=True)
class Exchange:
    """One request and its response."""

    path: str
    request: bytes
    started_s: float = field(default_factory=time.monotonic)
    status: int | None = None
    response: bytes = b""
    hung_up: bool = False
    """Whether the agent closed the connection before the response's last event."""

    def events(self) -> list[dict[str, Any]]:
        """Return the complete events of a stream, or the body of another response."""
        if self.response.startswith(b"{"):
            return [json.loads(self.response)]
        lines = self.response.split(b"\n")[:-1]
        return [json.loads(line.removeprefix(b"data: ")) for line in lines if line.startswith(b"data: {")]


@dataclass(frozen=True, slots=True)
class Proxy:
    url: str
    exchanges: Sequence[Exchange]
    """It grows as requests arrive."""


class Recorder:
    """An ASGI application that forwards requests to ``upstream``, and passes on disconnections.

    Args:
        added_fields: Added to the body of every request.
    """

    def __init__(self, upstream: httpx.AsyncClient, added_fields: Mapping[str, Any]) -> None:
        self.exchanges: list[Exchange] = []
        self._upstream = upstream
        self._added_fields = added_fields

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        exchange = Exchange(scope["path"], await Request(scope, receive).body())
        self.exchanges.append(exchange)
        forwarding = asyncio.create_task(self._forward(scope, exchange, send))
        disconnection = asyncio.ensure_future(receive())
        try:
            await asyncio.wait((forwarding, disconnection), return_when=asyncio.FIRST_COMPLETED)
            if forwarding.done():
                forwarding.result()
                await send({"type": "http.response.body"})
            else:
                exchange.hung_up = not any(event in exchange.response for event in _LAST_EVENTS)
        finally:
            forwarding.cancel()
            disconnection.cancel()

    async def _forward(self, scope: Scope, exchange: Exchange, send: Send) -> None:
        body = exchange.request
        if body and self._added_fields:
            body = json.dumps(json.loads(body) | self._added_fields).encode()
        url = httpx.URL(exchange.path, query=scope["query_string"] or None)
        headers = _end_to_end(scope["headers"])
        async with self._upstream.stream(scope["method"], url, content=body, headers=headers) as response:
            exchange.status = response.status_code
            headers = _end_to_end(response.headers.raw)
            await send({"type": "http.response.start", "status": response.status_code, "headers": headers})
            async for chunk in response.aiter_raw():
                exchange.response += chunk
                await send({"type": "http.response.body", "body": chunk, "more_body": True})


def _end_to_end(headers: Sequence[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    return [(name, value) for name, value in headers if name.lower() not in _CONNECTION_HEADERS]


@asynccontextmanager
async def listening(app: ASGIApp, port: int = 0) -> AsyncIterator[str]:
    """Serve an application on loopback, and yield its URL."""
    listener = shared_socket("127.0.0.1", port)
    server = HttpServer(app, listener, grace_s=1)
    await server.start()
    try:
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
    finally:
        await server.stop()


@asynccontextmanager
async def recording(
    upstream_url: str, port: int, added_fields: Mapping[str, Any] | None = None
) -> AsyncIterator[Proxy]:
    """Run the proxy on ``port``."""
    # The agent's deadline bounds every request.
    async with httpx.AsyncClient(base_url=upstream_url, timeout=None, trust_env=False) as upstream:
        recorder = Recorder(upstream, added_fields or {})
        async with listening(recorder, port) as url:
            yield Proxy(url, recorder.exchanges)


def save(exchanges: Sequence[Exchange], folder: Path, prefix: str) -> None:
    """Write each request and response to a numbered file."""
    folder.mkdir(parents=True, exist_ok=True)
    for number, exchange in enumerate(exchanges, 1):
        (folder / f"{prefix}-{number}-request.json").write_bytes(exchange.request)
        (folder / f"{prefix}-{number}-response.txt").write_bytes(exchange.response)
