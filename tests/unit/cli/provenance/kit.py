"""A router with a gRPC frontend, tracing and an audit log over scripted workers, and a runner for the CLI."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result
from paceline.cli.main import paceline
from paceline.common.config.common import Telemetry
from paceline.common.config.router import AuditConfig
from paceline.common.types.capabilities import Capabilities
from paceline.common.types.errors import NotFound
from paceline.router.audit.reading import AuditedResponse, find_responses
from paceline.router.grpc.service import grpc_ingress
from paceline.router.router import Router
from paceline.router.tenants.auth import OPEN
from paceline.telemetry.provider import setup
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline_client import AsyncClient

from tests.support.waiting import FOREVER_S, PATIENCE_S, until
from tests.unit.router.router_kit import cluster
from tests.unit.router.router_workers import ScriptedDraft, ScriptedVerifier, VerifierScript
from tests.unit.telemetry.telemetry_collector import Collector, collecting


@dataclass
class ObservedRouter:
    router: Router
    client: AsyncClient
    address: str
    collector: Collector  # has every span once the block has exited


@asynccontextmanager
async def watched(
    folder: Path, drafts: Sequence[ScriptedDraft] = (), telemetry: dict[str, Any] | None = None, **settings: Any
) -> AsyncIterator[ObservedRouter]:
    """Start a router that writes its audit log to ``folder`` and exports spans to a collector."""
    audit = AuditConfig(folder=str(folder), **settings.pop("audit", {"on_write_error": "block"}))
    async with collecting() as collector:
        telemetry_config = {"otlp_endpoint": collector.endpoint, "slow_s": FOREVER_S, **(telemetry or {})}
        tracing = setup(Telemetry.model_validate(telemetry_config), "router", "i")
        spans = OtelRouterSpans(tracing) if tracing.enabled else None
        verifier = ScriptedVerifier(VerifierScript(capabilities=Capabilities()))
        async with cluster([verifier], drafts or [ScriptedDraft()], spans, audit=audit, **settings) as router:
            server = grpc_ingress(router, OPEN, "127.0.0.1", 0, max_calls=256, shared=False)
            address = f"127.0.0.1:{await server.start()}"
            try:
                async with AsyncClient(address) as client:
                    yield ObservedRouter(router, client, address, collector)
            finally:
                await server.stop(0)
        await asyncio.to_thread(tracing.shutdown, PATIENCE_S)


async def ended(folder: Path, request_id: str) -> list[AuditedResponse]:
    """Return a request's responses from a running router's log. It writes their last record after it has answered."""

    def finished() -> list[AuditedResponse]:
        try:
            return [response for response in find_responses(folder, request_id) if response.end]
        except NotFound:
            return []

    await until(finished, f"the end of {request_id}")
    return finished()


async def run(line: str) -> Result:
    """Run a ``paceline`` command in a thread, so that the event loop can serve it."""
    return await asyncio.to_thread(CliRunner().invoke, paceline, line, catch_exceptions=False)
