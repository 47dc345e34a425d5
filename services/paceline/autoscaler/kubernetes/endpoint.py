"""The autoscaler's HTTP port, with /metrics, /status and /healthz."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from starlette.requests import Request
from starlette.types import ASGIApp

from paceline.autoscaler.kubernetes.service import Autoscaler
from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.common.runtime.http.application import Metrics, application, bearer
from paceline.common.runtime.http.errors import Json
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import authority, is_loopback, require_free, shared_socket
from paceline.common.runtime.rpc.trust import is_token, read_token
from paceline.common.types.errors import InvalidRequest, Unauthenticated


def check_endpoint(config: AutoscalerConfig) -> None:
    """Raise InvalidRequest if the port is taken, or would be open to other machines."""
    if not (config.metrics_token_file or is_loopback(config.host)):
        expected = "a token file when host is not a loopback address"
        raise InvalidRequest("metrics_token_file", expected=expected, got=None)
    require_free("port", config.host, config.port)


@asynccontextmanager
async def serving(config: AutoscalerConfig, scaler: Autoscaler, router_token: str) -> AsyncIterator[str]:
    """Serve the port, and yield its address. Routers read /status with ``router_token``, their metrics token."""
    token = read_token(config.metrics_token_file, "metrics_token_file")

    async def metrics(request: Request) -> ASGIApp:
        if token and not is_token(bearer(request), token):
            raise Unauthenticated("metrics require the bearer token from metrics_token_file")
        return Metrics(scaler.render_metrics())

    async def status(request: Request) -> ASGIApp:
        if router_token and not is_token(bearer(request), router_token):
            raise Unauthenticated("the status requires the bearer token from the routers' metrics_token_file")
        return Json(scaler.status())

    async def healthz(request: Request) -> ASGIApp:
        return Json({"status": "ok"})

    listener = shared_socket(config.host, config.port)
    address = authority(config.host, listener.getsockname()[1])
    app = application(("GET", "/metrics", metrics), ("GET", "/status", status), ("GET", "/healthz", healthz))
    server = HttpServer(app, listener, grace_s=1)
    await server.start()
    try:
        yield address
    finally:
        await server.stop()
