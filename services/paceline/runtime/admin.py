"""The admin port of a worker: HTTP for whoever runs it, which may be a kubelet or ``curl``.

    GET  /healthz       200 while the process serves
    GET  /readyz        200 while it takes sessions, 503 once it is leaving
    GET  /metrics       what it does, for Prometheus
    POST /admin/drain   has it leave, as `paceline drain` does; 200 when it is safe to stop, 504 if that takes longer
                        than ?timeout=SECONDS

What is below ``/admin`` wants the cluster's token, as ``authorization: Bearer TOKEN``. On loopback, too: pages in a
browser can send requests there. Beyond loopback, metrics want that token or the metrics token.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.types import ASGIApp

from paceline.nouns.errors import DeadlineExceeded, InvalidRequest
from paceline.runtime.config import Worker
from paceline.runtime.http.application import Metrics, Pages, application, bearer
from paceline.runtime.http.errors import Json
from paceline.runtime.http.server import HttpServer
from paceline.runtime.ports import authority, is_loopback, shared_socket
from paceline.runtime.trust import Trust, is_token, metrics_token
from paceline.runtime.worker import WorkerService

MAX_CONNECTIONS = 256
MAX_WAIT_S = 3600.0
GRACE_S = 1.0


@asynccontextmanager
async def serving(config: Worker, trust: Trust, service: WorkerService, pages: Pages) -> AsyncIterator[str]:
    """Serves on the port that the configuration names and this process holds; its address."""
    assert config.admin_port, "a port that is held has a number"
    bound = shared_socket(config.admin_host, config.admin_port)
    public = is_loopback(config.admin_host) or config.insecure
    app = admin_app(service, trust, config.leave_s, pages, metrics_token(config) or (None if public else ""))
    server = HttpServer(app, bound, grace_s=GRACE_S, most=MAX_CONNECTIONS)
    await server.start()
    try:
        yield authority(config.admin_host, config.admin_port)
    finally:
        await server.stop()


def admin_app(
    service: WorkerService, trust: Trust, patience_s: float, pages: Pages, scraper: str | None = None
) -> Starlette:
    """
    Args:
        patience_s: of a drain that names no timeout.
        scraper: a token that opens the pages as the cluster's does; None if they are open to all.
    """

    async def metrics(request: Request) -> ASGIApp:
        if scraper is not None and not is_token(bearer(request), scraper):
            trust.check(bearer(request))
        return Metrics(pages[request.url.path]())

    async def healthz(request: Request) -> ASGIApp:
        return Json({"status": "ok"})

    async def readyz(request: Request) -> ASGIApp:
        leaving = service.leaving.is_set()
        return Json({"status": "leaving" if leaving else "ok"}, status_code=503 if leaving else 200)

    async def drain(request: Request) -> ASGIApp:
        trust.check(bearer(request))
        timeout = request.query_params.get("timeout")
        timeout_s, left = patience_s if timeout is None else _seconds(timeout), 0
        try:
            async with asyncio.timeout(timeout_s):
                async for sessions in service.drain():
                    left = sessions
        except TimeoutError:
            hint = "the worker goes on leaving; ask again to wait longer"
            raise DeadlineExceeded(f"sessions left after {timeout_s:g} s: {left}; {hint}") from None
        return Json({"sessions": left})

    return application(
        ("GET", "/healthz", healthz),
        ("GET", "/readyz", readyz),
        ("POST", "/admin/drain", drain),
        *(("GET", path, metrics) for path in pages),
    )


def _seconds(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not 0 <= seconds <= MAX_WAIT_S:
        raise InvalidRequest("timeout", expected=f"seconds, 0 to {MAX_WAIT_S:g}", got=text)
    return seconds
