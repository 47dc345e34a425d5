"""The autoscaler service, started by ``python -m paceline.autoscaler`` or ``paceline autoscale``."""

import asyncio
import logging
import socket
import time
import uuid
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress

from paceline.autoscaler.kubernetes.deployments import Deployments
from paceline.autoscaler.kubernetes.endpoint import check_endpoint, serving
from paceline.autoscaler.kubernetes.leader import RENEW_INTERVAL_S, LeaderElector
from paceline.autoscaler.kubernetes.scraping import Scraper
from paceline.autoscaler.kubernetes.service import Autoscaler
from paceline.autoscaler.kubernetes.settings import AutoscalerConfig
from paceline.common.config.loading import load
from paceline.common.runtime.programs import command
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.rpc.server import stop_signals
from paceline.common.runtime.rpc.trust import read_token
from paceline.common.types.errors import InvalidRequest, PacelineError
from paceline.discovery.kube import KubeError, connected
from paceline.telemetry.provider import setup

log = logging.getLogger("paceline.autoscaler")

DESCRIPTION = "Autoscale a verifier pool and a draft worker pool together, logging the reason for each decision."


def main(arguments: Sequence[str] | None = None) -> int:
    options = command.init_service("autoscaler", DESCRIPTION, AutoscalerConfig, arguments)
    try:
        asyncio.run(serve(_validated(load(AutoscalerConfig, options.config, options.overrides))))
    except (PacelineError, OSError) as error:
        command.log_line("autoscaler", str(error))
        return command.EXIT_USAGE
    return 0


def _validated(config: AutoscalerConfig) -> AutoscalerConfig:
    if not config.verifiers.deployment:
        raise InvalidRequest("verifiers.deployment", expected="a Deployment's name", got=None, hint="the chart sets it")
    urls = {"router_metrics": config.router_metrics, "verifiers.metrics": config.verifiers.metrics}
    if config.drafts.deployment or config.drafts.metrics:
        urls["drafts.metrics"] = config.drafts.metrics
    for name, url in urls.items():
        if not url.startswith(("http://", "https://")):
            raise InvalidRequest(name, expected="a URL such as http://SERVICE:PORT/metrics", got=url)
    check_endpoint(config)
    return config


async def serve(config: AutoscalerConfig) -> None:
    """Raises KubeError if there are no Kubernetes credentials. An unreachable API server is retried."""
    token = read_token(config.metrics_token_file, "metrics_token_file")
    identity = f"{socket.gethostname()}_{uuid.uuid4().hex[:8]}"
    async with AsyncExitStack() as stack:
        kube = await stack.enter_async_context(connected())
        scrape = Scraper(config, token, kube).scrape
        tracing = setup(config.telemetry, "autoscaler", identity)
        stack.callback(tracing.shutdown)
        elector = LeaderElector(kube, config.lease, identity, time.monotonic)
        pools = Deployments(config, kube)
        scaler = Autoscaler(
            config, pools, scrape, is_leader=lambda: elector.is_leader, clock=time.monotonic, tracer=tracing.tracer
        )
        await stack.enter_async_context(serving(config, scaler, token))
        async with asyncio.TaskGroup() as group:
            election = group.create_task(_campaign(elector, scaler, pools))
            scaling = group.create_task(scaler.run())
            await stop_signals().acquire()
            election.cancel()
            scaling.cancel()
        with suppress(KubeError):
            await elector.resign()


async def _campaign(elector: LeaderElector, scaler: Autoscaler, pools: Deployments) -> None:
    warn = RateLimitedLogger(log)
    while True:
        try:
            await elector.campaign(scaler.saved_state(), pools.lease_owner)
        except KubeError as error:
            warn("%s", error)
        await asyncio.sleep(RENEW_INTERVAL_S)
