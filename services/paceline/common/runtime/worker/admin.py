"""A worker's HTTP admin port, for operators and Kubernetes probes.

    GET  /healthz       200 while the process serves
    GET  /readyz        200 while it accepts sessions, 503 once it is draining
    GET  /metrics       Prometheus metrics
    POST /admin/drain   drains it, like `paceline drain`; 200 when it is safe to stop, 504 if that takes longer
                        than ?timeout=SECONDS

``/admin`` routes require the cluster token (``authorization: Bearer TOKEN``) even on loopback, which web pages in a
browser can reach. On other addresses, metrics require the cluster token or the metrics token.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.types import ASGIApp

from paceline.common.config.common import WorkerConfig
from paceline.common.runtime.http.application import Metrics, Pages, application, bearer
from paceline.common.runtime.http.errors import Json
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import authority, is_loopback, shared_socket
from paceline.common.runtime.rpc.trust import Trust, is_token, metrics_token
from paceline.common.runtime.worker.service import WorkerService
from paceline.common.types.errors import DeadlineExceeded, InvalidRequest

MAX_CONNECTIONS = 256
MAX_WAIT_S = 3600.0
GRACE_S = 1.0


@asynccontextmanager
async def serving(config: WorkerConfig, trust: Trust, service: WorkerService, pages: Pages) -> AsyncIterator[str]:
    """Serve the admin API on the reserved port and yield its address."""
    assert config.admin_port, "the admin port must be reserved first"
    bound = shared_socket(config.admin_host, config.admin_port)
    public = is_loopback(config.admin_host) or config.insecure
    app = admin_app(service, trust, config.drain_timeout_s, pages, metrics_token(config) or (None if public else ""))
    server = HttpServer(app, bound, grace_s=GRACE_S, max_connections=MAX_CONNECTIONS)
    await server.start()
    try:
        yield authority(config.admin_host, config.admin_port)
    finally:
        await server.stop()


def admin_app(
    service: WorkerService, trust: Trust, drain_timeout_s: float, pages: Pages, scrape_token: str | None = None
) -> Starlette:
    """Build the admin application.

    Args:
        drain_timeout_s: Default timeout of a drain request.
        scrape_token: Grants access to metrics, as the cluster token does. None makes metrics public.
    """

    async def metrics(request: Request) -> ASGIApp:
        if scrape_token is not None and not is_token(bearer(request), scrape_token):
            trust.check(bearer(request))
        return Metrics(pages[request.url.path]())

    async def healthz(request: Request) -> ASGIApp:
        return Json({"status": "ok"})

    async def readyz(request: Request) -> ASGIApp:
        draining = service.draining.is_set()
        return Json({"status": "leaving" if draining else "ok"}, status_code=503 if draining else 200)

    async def drain(request: Request) -> ASGIApp:
        trust.check(bearer(request))
        timeout = request.query_params.get("timeout")
        timeout_s = drain_timeout_s if timeout is None else _parse_timeout(timeout)
        num_sessions = 0
        try:
            async with asyncio.timeout(timeout_s):
                async for sessions in service.drain():
                    num_sessions = sessions
        except TimeoutError:
            hint = "the worker is still draining; repeat the request to wait longer"
            raise DeadlineExceeded(f"sessions left after {timeout_s:g} s: {num_sessions}; {hint}") from None
        return Json({"sessions": num_sessions})

    return application(
        ("GET", "/healthz", healthz),
        ("GET", "/readyz", readyz),
        ("POST", "/admin/drain", drain),
        *(("GET", path, metrics) for path in pages),
    )


def _parse_timeout(text: str) -> float:
    try:
        seconds = float(text)
    except ValueError:
        seconds = -1.0
    if not 0 <= seconds <= MAX_WAIT_S:
        raise InvalidRequest("timeout", expected=f"0 to {MAX_WAIT_S:g} seconds", got=text)
    return seconds
