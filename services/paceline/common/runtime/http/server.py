"""A uvicorn server that runs on the caller's event loop, limits connections and leaves signal handling alone."""

import asyncio
import contextlib
import re
import socket
import ssl
from collections.abc import Generator
from functools import partial
from typing import Any
from urllib.parse import unquote

import uvicorn
from starlette.types import ASGIApp, Receive, Scope, Send

from paceline.common.runtime.http.connections import MAX_HEAD_BYTES, Connection, ConnectionTracker
from paceline.common.runtime.http.errors import error_response
from paceline.common.runtime.machine.ports import cap_by_open_files
from paceline.common.types.errors import InvalidRequest, Overloaded, PacelineError, Unavailable

MAX_CONNECTIONS = 4096  # capped at half of the open-file limit
SPARE_CONNECTIONS = 64  # reserved for health checks
HEALTH_PATHS = frozenset({"/healthz", "/readyz", "/health", "/ping", "/metrics"})
IDLE_TIMEOUT_S = 75
_POLL_S = 0.01
_ABSOLUTE = re.compile(rb"https?://([^/]*)(/.*)?", re.IGNORECASE)


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None]:
        yield  # signals belong to the process's owner


def origin_form(scope: Scope) -> Scope:
    """Rewrite an absolute-form target (``http://host/path``) to a path. Its host overrides Host (RFC 9112)."""
    url = _ABSOLUTE.fullmatch(scope["raw_path"])
    if url is None:
        return scope
    host, path = url.groups()
    headers = [(b"host", host), *(header for header in scope["headers"] if header[0] != b"host")]
    return {**scope, "path": unquote((path or b"/").decode("ascii")), "raw_path": path or b"/", "headers": headers}


class HttpServer:
    """Serves an application on a bound socket, and closes the socket when stopped.

    Args:
        grace_s: Time that running requests get to finish after ``stop``.
        idle_timeout_s: Time that a connection stays open after a response.
        deadlines: Passed to ``Connection``.
    """

    def __init__(
        self,
        app: ASGIApp,
        bound: socket.socket,
        *,
        grace_s: float,
        max_connections: int = MAX_CONNECTIONS,
        tls: ssl.SSLContext | None = None,
        idle_timeout_s: int = IDLE_TIMEOUT_S,
        **deadlines: float,
    ) -> None:
        self._socket = bound
        max_connections = cap_by_open_files(max_connections, share=2)
        self._app = app
        self._tracker = ConnectionTracker(max_connections, max_connections // 4)
        self._max_active = max_connections - SPARE_CONNECTIONS
        connection: Any = partial(Connection, self._tracker, **deadlines)
        config = uvicorn.Config(
            self._handle,
            interface="asgi3",
            http=connection,
            h11_max_incomplete_event_size=MAX_HEAD_BYTES,
            lifespan="off",
            ws="none",
            access_log=False,
            log_config=None,
            log_level="error",  # uvicorn warns about every malformed request
            server_header=False,
            proxy_headers=False,
            timeout_keep_alive=idle_timeout_s,
            timeout_graceful_shutdown=max(1, round(grace_s)),
        )
        config.load()
        config.ssl = tls  # uvicorn's own context would never reload certificates
        self._server = _Server(config)
        self._task: asyncio.Task[None] | None = None

    async def _handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        scope = origin_form(scope)
        refusal = self._refusal(scope)
        app = self._app if refusal is None else error_response(refusal, {"connection": "close"})
        await app(scope, receive, send)

    def _refusal(self, scope: Scope) -> PacelineError | None:
        """Return the error with which to reject a request before routing, if any."""
        names = {name for name, _ in scope["headers"]}
        if b"transfer-encoding" in names and (b"content-length" in names or scope["http_version"] < "1.1"):
            # Request smuggling: a proxy may disagree with us about where this request ends.
            problem = "it requires HTTP/1.1, and cannot be combined with content-length"
            return InvalidRequest("transfer-encoding", problem=problem, hint="send only content-length")
        if self._tracker.num_active > self._max_active and scope["path"] not in HEALTH_PATHS:
            return Overloaded(f"{self._tracker.num_active} requests are already in progress", retry_after_s=1)
        return None

    async def start(self) -> None:
        """Start listening, and return once connections are accepted."""
        self._task = asyncio.create_task(self._server.serve([self._socket]), name="http server")
        while not self._server.started:
            if self._task.done():
                self._task.result()
                raise Unavailable("the HTTP server ended while it started")
            await asyncio.sleep(_POLL_S)

    @property
    def serving(self) -> bool:
        return self._task is not None and not self._task.done()

    async def drain(self, linger_s: float) -> None:
        """Stop accepting connections, and serve the open ones until all have ended. The caller limits the time.

        Args:
            linger_s: How long after its last response a connection may still be reused.
        """
        self._stop_listening()
        self._tracker.linger_s = linger_s
        for connection in self._tracker:
            connection.wind_down()
        while not all(connection.transport.is_closing() for connection in self._tracker):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)

    async def stop(self) -> None:
        """Stop accepting connections, close idle ones, and close the others after the grace period."""
        self._stop_listening()  # uvicorn would keep listening until its next poll
        self._server.should_exit = True
        if self._task is not None:
            await self._task

    def _stop_listening(self) -> None:
        for listener in self._server.servers if self._server.started else ():
            listener.close()
