"""A uvicorn server on the loop it is started on: bounded, quiet, and without a hand on the process's signals."""

from __future__ import annotations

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

from paceline.nouns.errors import InvalidRequest, Overloaded, PacelineError, Unavailable
from paceline.runtime.http.connections import MAX_HEAD_BYTES, Connection, Crowd
from paceline.runtime.http.errors import error_response
from paceline.runtime.ports import affordable

MAX_CONNECTIONS = 4096  # or half of the files this process may have open
SPARE_CONNECTIONS = 64  # of them never answer anything but health checks
HEALTH_PATHS = frozenset({"/healthz", "/readyz", "/health", "/ping", "/metrics"})
KEEP_ALIVE_S = 75
_STARTED_POLL_S = 0.01
_ABSOLUTE = re.compile(rb"https?://([^/]*)(/.*)?", re.IGNORECASE)


class _Server(uvicorn.Server):
    @contextlib.contextmanager
    def capture_signals(self) -> Generator[None, None, None]:
        yield  # signals belong to the process's owner


def origin_form(scope: Scope) -> Scope:
    """A request for ``http://host/path`` as one for the path. Its host header doesn't count then, says RFC 9112."""
    url = _ABSOLUTE.fullmatch(scope["raw_path"])
    if url is None:
        return scope
    host, path = url.groups()
    headers = [(b"host", host), *(header for header in scope["headers"] if header[0] != b"host")]
    return {**scope, "path": unquote((path or b"/").decode("ascii")), "raw_path": path or b"/", "headers": headers}


class HttpServer:
    """Serves an application on a bound socket, which it closes.

    Args:
        grace_s: answers under way at ``stop`` get this long.
        most: connections at once.
        tls: for HTTPS.
        deadlines: see Connection.
    """

    def __init__(
        self,
        app: ASGIApp,
        bound: socket.socket,
        *,
        grace_s: float,
        most: int = MAX_CONNECTIONS,
        tls: ssl.SSLContext | None = None,
        **deadlines: float,
    ) -> None:
        self._socket = bound
        most = affordable(most, share=2)
        self._app, self._crowd, self._most_answering = app, Crowd(most, most // 4), most - SPARE_CONNECTIONS
        connection: Any = partial(Connection, self._crowd, **deadlines)
        config = uvicorn.Config(
            self._answer,
            interface="asgi3",
            http=connection,
            h11_max_incomplete_event_size=MAX_HEAD_BYTES,
            lifespan="off",
            ws="none",
            access_log=False,
            log_config=None,
            log_level="error",  # what strangers send wrongly is a warning each time
            server_header=False,
            proxy_headers=False,
            timeout_keep_alive=KEEP_ALIVE_S,
            timeout_graceful_shutdown=max(1, round(grace_s)),
        )
        config.load()
        config.ssl = tls  # uvicorn's own would be of files read once
        self._server = _Server(config)
        self._task: asyncio.Task[None] | None = None

    async def _answer(self, scope: Scope, receive: Receive, send: Send) -> None:
        scope = origin_form(scope)
        refusal = self._refusal(scope)
        app = self._app if refusal is None else error_response(refusal, {"connection": "close"})
        await app(scope, receive, send)

    def _refusal(self, scope: Scope) -> PacelineError | None:
        """Why a request is not even looked at."""
        names = {name for name, _ in scope["headers"]}
        if b"transfer-encoding" in names and (b"content-length" in names or scope["http_version"] < "1.1"):
            # A proxy before us may see its end elsewhere, and somebody else's request in what follows.
            return InvalidRequest("transfer-encoding", expected="it alone, and in HTTP/1.1", got="an ambiguous end")
        if self._crowd.answering > self._most_answering and scope["path"] not in HEALTH_PATHS:
            return Overloaded(f"{self._crowd.answering} requests are being answered", retry_after_s=1)
        return None

    async def start(self) -> None:
        """Listen; returns when connections are taken."""
        self._task = asyncio.create_task(self._server.serve([self._socket]), name="http server")
        while not self._server.started:
            if self._task.done():
                self._task.result()
                raise Unavailable("the HTTP server ended while it started")
            await asyncio.sleep(_STARTED_POLL_S)

    @property
    def serving(self) -> bool:
        """Whether the server runs."""
        return self._task is not None and not self._task.done()

    async def stop(self) -> None:
        """Take no more connections, and end those there are after the grace."""
        for listener in self._server.servers if self._server.started else ():
            listener.close()  # uvicorn itself would listen until it looks next
        self._server.should_exit = True
        if self._task is not None:
            await self._task
