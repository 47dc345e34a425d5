"""A router with its gRPC door, traces and audit log over scripted workers; and the command line."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result
from paceline.cli.main import paceline
from paceline.config.common import Telemetry
from paceline.config.router import AuditConfig
from paceline.router.auth import OPEN
from paceline.router.grpc.service import grpc_ingress
from paceline.router.router import Router
from paceline.telemetry.provider import setup
from paceline.telemetry.router_spans import OtelRouterSpans
from paceline_client import AsyncClient

from tests.unit.router.router_kit import cluster
from tests.unit.router.router_workers import ScriptedDraft, ScriptedVerifier
from tests.unit.telemetry.telemetry_collector import Collector, collecting
from tests.waiting import FOREVER_S, PATIENCE_S


@dataclass
class Watched:
    router: Router
    client: AsyncClient
    address: str
    collector: Collector  # has all spans once the block is over


@asynccontextmanager
async def watched(
    folder: Path, drafts: Sequence[ScriptedDraft] = (), telemetry: dict[str, Any] | None = None, **settings: Any
) -> AsyncIterator[Watched]:
    audit = AuditConfig(folder=str(folder), on_write_error="block")
    async with collecting() as collector:
        told = {"otlp_endpoint": collector.endpoint, "slow_s": FOREVER_S, **(telemetry or {})}
        tracing = setup(Telemetry.model_validate(told), "router", "i")
        spans = OtelRouterSpans(tracing)
        async with cluster([ScriptedVerifier()], drafts or [ScriptedDraft()], spans, audit=audit, **settings) as router:
            server = grpc_ingress(router, OPEN, "127.0.0.1", 0, max_calls=256, shared=False)
            address = f"127.0.0.1:{await server.start()}"
            try:
                async with AsyncClient(address) as client:
                    yield Watched(router, client, address, collector)
            finally:
                await server.stop(0)
        await asyncio.to_thread(tracing.shutdown, PATIENCE_S)


async def run(line: str) -> Result:
    """Of ``paceline``, beside the event loop that serves it."""
    return await asyncio.to_thread(CliRunner().invoke, paceline, line, catch_exceptions=False)
