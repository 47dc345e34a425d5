"""An in-process cluster on real sockets: a verifier, a draft worker, and a router with gRPC and HTTP frontends."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager

import httpx
from paceline.config.common import EngineConfig
from paceline.config.draft import DraftConfig
from paceline.config.router import RouterConfig
from paceline.config.verifier import VerifierConfig
from paceline.draft import assembly as draft_assembly
from paceline.draft import service as draft_service
from paceline.draft.worker import DraftWorker
from paceline.drafters.selection import default_drafter
from paceline.router.auth import OPEN
from paceline.router.grpc.service import grpc_ingress
from paceline.router.http.app import http_app
from paceline.router.router import Router
from paceline.runtime import trust
from paceline.runtime.server import WorkerServer
from paceline.runtime.trust import Connect
from paceline.runtime.worker import WorkerService
from paceline.verifier import assembly as verifier_assembly
from paceline.verifier import service as verifier_service
from paceline_client import AsyncClient

from tests.waiting import PATIENCE_S, PATIENT_ROUTER, until


def _silent(line: str) -> None:
    """Discard a progress message."""


@asynccontextmanager
async def small_cluster(
    target: str | EngineConfig | VerifierConfig,
    draft: str | EngineConfig | DraftConfig,
    *,
    connect: Connect = trust.OPEN.channel,
) -> AsyncIterator[tuple[httpx.AsyncClient, AsyncClient]]:
    """Run a cluster and yield an HTTP client and an SDK client.

    ``connect`` opens the verifier's channel to the draft worker.
    """
    async with AsyncExitStack() as stack:
        verifier = await stack.enter_async_context(_target(_target_config(target), connect))
        drafter = await stack.enter_async_context(_draft(_draft_config(draft)))
        config = RouterConfig(verifiers=(verifier,), drafts=(drafter,), **PATIENT_ROUTER)
        router = await connected(config, random.Random(3))
        stack.push_async_callback(router.close)
        ingress = grpc_ingress(router, OPEN, "127.0.0.1", 0, max_calls=64, shared=False)
        port = await ingress.start()
        stack.push_async_callback(ingress.stop, 0)
        transport = httpx.ASGITransport(app=http_app(router, OPEN))
        http = await stack.enter_async_context(
            httpx.AsyncClient(transport=transport, base_url="http://paceline", timeout=PATIENCE_S)
        )
        client = await stack.enter_async_context(AsyncClient(f"127.0.0.1:{port}"))
        yield http, client


async def connected(config: RouterConfig, rng: random.Random) -> Router:
    """Start a router and wait until it has connected to all of its workers."""
    router = await Router.connect(config, rng=rng, timeout_s=PATIENCE_S)
    await until(lambda: all(worker.up for worker in router.snapshot().workers), "every worker to be up")
    return router


def _engine(model: str | EngineConfig) -> EngineConfig:
    return EngineConfig(model=model) if isinstance(model, str) else model


def _target_config(target: str | EngineConfig | VerifierConfig) -> VerifierConfig:
    return target if isinstance(target, VerifierConfig) else VerifierConfig(engine=_engine(target))


def _draft_config(draft: str | EngineConfig | DraftConfig) -> DraftConfig:
    if isinstance(draft, DraftConfig):
        return draft
    return DraftConfig(engine=_engine(draft), default_drafter="model")


@asynccontextmanager
async def _target(config: VerifierConfig, connect: Connect) -> AsyncIterator[str]:
    loaded = await asyncio.to_thread(verifier_assembly.load, config, _silent)
    verifier = verifier_assembly.build_verifier(config, loaded, "verifier-1")
    description = verifier_assembly.describe(verifier, loaded)
    service = verifier_service.VerifierService(
        verifier,
        loaded.engine,
        description,
        loaded.tokenizer_files,
        connect=connect,
        tiers=verifier_assembly.build_cache_tiers(config.cache),
    )
    server = WorkerServer(
        "127.0.0.1", 0, services=(verifier_service.SERVICE_NAME,), add=verifier_service.add_to(service)
    )
    async with serving(server, service) as address:
        yield address


@asynccontextmanager
async def _draft(config: DraftConfig) -> AsyncIterator[str]:
    offered = await asyncio.to_thread(draft_assembly.assemble, config, _silent)
    drafters, wait_s = [offer.drafter for offer in offered], config.hidden.wait_ms / 1e3
    worker = DraftWorker(drafters, default_drafter(config), incarnation="draft-1", feature_wait_s=wait_s)
    service = draft_service.DraftService(
        worker,
        draft_assembly.describe(config, offered, "draft-1"),
        background_tasks=draft_assembly.background_tasks_of(offered),
    )
    server = WorkerServer("127.0.0.1", 0, services=(draft_service.SERVICE_NAME,), add=draft_service.add_to(service))
    async with serving(server, service) as address:
        yield address


@asynccontextmanager
async def serving(server: WorkerServer, service: WorkerService) -> AsyncIterator[str]:
    """Run a worker service and yield its address."""
    port = await server.start()
    service.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await service.stop()
        await server.stop(0)
