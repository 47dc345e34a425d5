"""``python -m paceline.autoscaler``, which is also ``paceline autoscale``."""

from __future__ import annotations

import asyncio
import logging
import socket
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, suppress

import aiohttp
from starlette.requests import Request
from starlette.types import ASGIApp

from paceline.config.loading import load
from paceline.registry.kube import KubeError, connected
from paceline.runtime import command
from paceline.runtime.http.application import Metrics, application, bearer
from paceline.runtime.http.errors import Json
from paceline.runtime.http.server import HttpServer
from paceline.runtime.ports import is_loopback, require_free, shared_socket
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.runtime.server import stop_signals
from paceline.runtime.trust import is_token, read_token
from paceline.scaling.autoscaler.leader import RENEW_S, Candidate
from paceline.scaling.autoscaler.scraping import Scraper
from paceline.scaling.autoscaler.service import Autoscaler
from paceline.scaling.autoscaler.settings import AutoscalerConfig
from paceline.telemetry.provider import setup
from paceline.types.errors import InvalidRequest, PacelineError, Unauthenticated

log = logging.getLogger("paceline.autoscaler")

DESCRIPTION = "The autoscaler: scales a pool of verifiers and one of draft workers together, and says why."


def main(arguments: Sequence[str] | None = None) -> int:
    """Run until SIGTERM or SIGINT; returns the exit code."""
    options = command.init_service("autoscaler", DESCRIPTION, AutoscalerConfig, arguments)
    try:
        asyncio.run(serve(_checked(load(AutoscalerConfig, options.config, options.overrides))))
    except (PacelineError, OSError) as error:
        command.log_line("autoscaler", str(error))
        return command.EXIT_USAGE
    return 0


def _checked(config: AutoscalerConfig) -> AutoscalerConfig:
    if not config.verifiers.deployment:
        raise InvalidRequest("verifiers.deployment", expected="a Deployment's name", got="", hint="the chart sets it")
    urls = {"router_metrics": config.router_metrics, "verifiers.metrics": config.verifiers.metrics}
    for name, url in (urls | ({"drafts.metrics": config.drafts.metrics} if config.drafts.deployment else {})).items():
        if not url.startswith(("http://", "https://")):
            raise InvalidRequest(name, expected="a URL, as http://SERVICE:PORT/metrics", got=url)
    if not (config.metrics_token_file or is_loopback(config.host)):
        raise InvalidRequest("metrics_token_file", expected="a file, as host is not on loopback", got="")
    require_free("port", config.host, config.port)
    return config


async def serve(config: AutoscalerConfig) -> None:
    """Raises KubeError without credentials; an API server that is away is waited for."""
    token, identity = (
        read_token(config.metrics_token_file, "metrics_token_file"),
        f"{socket.gethostname()}_{uuid.uuid4().hex[:8]}",
    )
    async with AsyncExitStack() as stack:
        kube = await stack.enter_async_context(connected())
        scraper = Scraper(config, token, await stack.enter_async_context(aiohttp.ClientSession()))
        tracing, me = (
            setup(config.telemetry, "autoscaler", identity),
            Candidate(kube, config.lease, identity, time.monotonic),
        )
        stack.callback(tracing.shutdown)
        scaler = Autoscaler(
            config, kube, scraper.pages, leads=lambda: me.leads, clock=time.monotonic, tracer=tracing.tracer
        )
        server = HttpServer(_app(scaler, token), shared_socket(config.host, config.port), grace_s=1)
        await server.start()
        stack.push_async_callback(server.stop)
        async with asyncio.TaskGroup() as group:
            chores = [
                group.create_task(_every(*each))
                for each in ((RENEW_S, me.campaign), (config.goals.interval_s, scaler.turn))
            ]
            await stop_signals().acquire()
            for chore in chores:
                chore.cancel()
        with suppress(KubeError):
            await me.resign()


async def _every(seconds: float, work: Callable[[], Awaitable[object]]) -> None:
    complain = RateLimitedLogger(log)
    while True:
        try:
            await work()
        except KubeError as error:
            complain("%s", error)
        await asyncio.sleep(seconds)


def _app(scaler: Autoscaler, token: str) -> ASGIApp:
    async def metrics(request: Request) -> ASGIApp:
        if token and not is_token(bearer(request), token):
            raise Unauthenticated("metrics want the token of metrics_token_file")
        return Metrics(scaler.text())

    async def healthz(request: Request) -> ASGIApp:
        return Json({"status": "ok"})

    return application(("GET", "/metrics", metrics), ("GET", "/healthz", healthz))
