"""A target, a draft worker, a router and its two ingresses over fake engines, all in this process, on real sockets."""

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
from paceline.draft import assembly as drafting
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
from paceline.verifier import assembly as verifying
from paceline.verifier import service as verifier_service
from paceline_client import AsyncClient

from tests.waiting import PATIENCE_S, PATIENT_ROUTER, until


def _silent(line: str) -> None:
    """Progress is told to nobody."""


@asynccontextmanager
async def small_cluster(
    target: str | EngineConfig | VerifierConfig,
    draft: str | EngineConfig | DraftConfig,
    *,
    connect: Connect = trust.OPEN.channel,
) -> AsyncIterator[tuple[httpx.AsyncClient, AsyncClient]]:
    """Both kinds of clients of a cluster of two models. ``connect`` is how the target reaches the draft worker."""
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
    """A router that has reached all of its workers."""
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
    loaded = await asyncio.to_thread(verifying.load, config, _silent)
    verifier = verifying.build_verifier(config, loaded, "verifier-1")
    description = verifying.describe(verifier, loaded)
    service = verifier_service.VerifierService(
        verifier, loaded.engine, description, loaded.tokenizer_files,
        connect=connect, tiers=verifying.build_cache_tiers(config.cache),
    )  # fmt: skip
    server = WorkerServer(
        "127.0.0.1", 0, services=(verifier_service.SERVICE_NAME,), add=verifier_service.add_to(service)
    )
    async with serving(server, service) as address:
        yield address


@asynccontextmanager
async def _draft(config: DraftConfig) -> AsyncIterator[str]:
    offered = await asyncio.to_thread(drafting.assemble, config, _silent)
    drafters, wait_s = [each.drafter for each in offered], config.hidden.wait_ms / 1e3
    worker = DraftWorker(drafters, default_drafter(config), incarnation="draft-1", feature_wait_s=wait_s)
    service = draft_service.DraftService(
        worker, drafting.describe(config, offered, "draft-1"), background_tasks=drafting.background_tasks_of(offered)
    )
    server = WorkerServer("127.0.0.1", 0, services=(draft_service.SERVICE_NAME,), add=draft_service.add_to(service))
    async with serving(server, service) as address:
        yield address


@asynccontextmanager
async def serving(server: WorkerServer, service: WorkerService) -> AsyncIterator[str]:
    """A service that works and answers; its address."""
    port = await server.start()
    service.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await service.stop()
        await server.stop(0)
