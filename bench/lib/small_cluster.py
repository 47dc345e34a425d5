"""A verifier, a draft worker and a router with both frontends, all in this process and connected by real sockets."""

import asyncio
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager

import httpx
from paceline.common.config.common import EngineConfig
from paceline.common.config.draft import DraftConfig
from paceline.common.config.router import RouterConfig
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig
from paceline.common.runtime.rpc import trust
from paceline.common.runtime.rpc.server import WorkerServer
from paceline.common.runtime.rpc.trust import Connect
from paceline.common.runtime.worker.service import WorkerService
from paceline.draft import assembly as drafting
from paceline.draft import service as draft_service
from paceline.draft.worker import DraftWorker
from paceline.drafters.selection import default_drafter
from paceline.engine.assembly import LoadedEngine
from paceline.router.grpc.service import grpc_ingress
from paceline.router.http.app import http_app
from paceline.router.router import Router
from paceline.router.tenants.auth import OPEN, Keys
from paceline.verifier import assembly as verifying
from paceline.verifier import service as verifier_service
from paceline_client import AsyncClient

from bench.lib.polling import wait_until

TIMEOUT_S = 240.0
"""Long enough to end only a hang, so that a slow machine loses no draft and fails no check."""


@asynccontextmanager
async def small_cluster(
    target: str | EngineConfig | VerifierConfig,
    draft: str | EngineConfig | DraftConfig,
    *,
    connect: Connect = trust.OPEN.channel,
) -> AsyncIterator[tuple[httpx.AsyncClient, AsyncClient]]:
    """Yield an HTTP client and an SDK client. ``connect`` opens the verifier's channel to the draft worker."""
    async with AsyncExitStack() as stack:
        verifier_address = await stack.enter_async_context(served_verifier(_verifier_config(target), connect))
        draft_address = await stack.enter_async_context(_draft_worker(_draft_config(draft)))
        config = RouterConfig(
            verifiers=(verifier_address,),
            drafts=(draft_address,),
            draft_deadline_ms=1e3 * TIMEOUT_S,
            heartbeat_timeout_ms=1e3 * TIMEOUT_S,
        )
        router = await connected(config, random.Random(3))  # noqa: S311
        stack.push_async_callback(router.close)
        frontend = grpc_ingress(router, OPEN, "127.0.0.1", 0, max_calls=64, shared=False)
        port = await frontend.start()
        stack.push_async_callback(frontend.stop, 0)
        transport = httpx.ASGITransport(app=http_app(router, OPEN))
        http = await stack.enter_async_context(
            httpx.AsyncClient(transport=transport, base_url="http://paceline", timeout=TIMEOUT_S)
        )
        client = await stack.enter_async_context(AsyncClient(f"127.0.0.1:{port}"))
        yield http, client


async def connected(config: RouterConfig, rng: random.Random, keys: Keys = OPEN) -> Router:
    """Return a router once all its workers are up."""
    router = await Router.connect(config, keys=keys, rng=rng, timeout_s=TIMEOUT_S)

    async def all_up() -> bool:
        return all(worker.up for worker in router.snapshot().workers)

    await wait_until(all_up, "every worker to be up")
    return router


def _engine_config(model: str | EngineConfig) -> EngineConfig:
    return EngineConfig(model=model) if isinstance(model, str) else model


def _verifier_config(target: str | EngineConfig | VerifierConfig) -> VerifierConfig:
    if isinstance(target, VerifierConfig):
        return target
    return VerifierConfig(engine=TargetEngineConfig(**_engine_config(target).model_dump()))


def _draft_config(draft: str | EngineConfig | DraftConfig) -> DraftConfig:
    if isinstance(draft, DraftConfig):
        return draft
    return DraftConfig(engine=_engine_config(draft), default_drafter="model")


@asynccontextmanager
async def served_verifier(
    config: VerifierConfig, connect: Connect = trust.OPEN.channel, cost_curve: Sequence[tuple[int, float]] = ()
) -> AsyncIterator[str]:
    """Yield the address of a verifier in this process. ``cost_curve`` replaces the one that it measures."""
    loaded = await asyncio.to_thread(verifying.load, config, lambda _: None)
    verifier = verifying.build_verifier(config, loaded, "verifier-1", cost_curve)
    description = verifying.describe(verifier, loaded)
    service = verifier_service.VerifierService(
        verifier,
        loaded.engine,
        description,
        loaded.tokenizer_files,
        compiler=verifying.build_grammar_compiler(loaded),
        connect=connect,
        tiers=verifying.build_cache_tiers(config.cache),
        native_images=loaded.images if isinstance(loaded, LoadedEngine) else None,
        image_bytes=config.images.cache_bytes,
    )
    server = WorkerServer(
        "127.0.0.1", 0, services=(verifier_service.SERVICE_NAME,), add=verifier_service.add_to(service)
    )
    async with serving(server, service) as address:
        yield address


@asynccontextmanager
async def _draft_worker(config: DraftConfig) -> AsyncIterator[str]:
    offered = await asyncio.to_thread(drafting.assemble, config, lambda _: None)
    drafters = [offer.drafter for offer in offered]
    wait_s = config.hidden.wait_ms / 1e3
    worker = DraftWorker(drafters, default_drafter(config), incarnation="draft-1", feature_wait_s=wait_s)
    service = draft_service.DraftService(
        worker, drafting.describe(config, offered, "draft-1"), background_tasks=drafting.background_tasks_of(offered)
    )
    server = WorkerServer("127.0.0.1", 0, services=(draft_service.SERVICE_NAME,), add=draft_service.add_to(service))
    async with serving(server, service) as address:
        yield address


@asynccontextmanager
async def serving(server: WorkerServer, service: WorkerService) -> AsyncIterator[str]:
    """Start a worker service and yield its address."""
    port = await server.start()
    service.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        await service.stop()
        await server.stop(0)
