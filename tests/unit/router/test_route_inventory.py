"""Every route and RPC of a running router passes the meter or is declared free, and none reveals others' load."""

import hashlib
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, closing, suppress
from functools import partial
from typing import NamedTuple

import grpc
import httpx
import pytest
from google.protobuf import descriptor_pool
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from paceline.common.config.router import RouterConfig
from paceline.common.runtime.machine.ports import Reservation
from paceline.common.types.requests import Request
from paceline.router.http.page.serving import Page
from paceline.router.http.unsupported import UNSUPPORTED
from paceline.router.metrics import RouterMetrics
from paceline.router.router import Router
from paceline.router.serve.replica import Replica
from paceline.router.tenants.auth import Caller, Keys
from paceline.router.tenants.rate_limit import RateLimit
from paceline.telemetry.registry import MetricRegistry
from paceline.v1 import generation_pb2 as generation

from tests.support.http_clients import plain_http_client
from tests.support.scripted_model import Script, scripted_cluster, scripted_workers
from tests.support.waiting import PATIENCE_S

FREE = {
    *(f"GET {path}" for path in ("/health", "/healthz", "/ping", "/readyz", "/version", "/docs", "/openapi.json")),
    *(f"GET {path}" for path in ("/load", "/internal/status", "/metrics", "/metrics/vllm", *Page().paths)),
    *(f"GET {path}" for path in ("/v1/models", "/v1/models/{model:path}", "/tokenizer_info")),
    "GET /internal/neighbours",
    "GET /v1/responses/{id}",
    "GET /v1/responses/{id}/input_items",
    "DELETE /v1/responses/{id}",
    "POST /ping",
    *(route for group in UNSUPPORTED for route in group.routes),
    "/paceline.v1.GenerationService/ListModels",
    *(f"/grpc.health.v1.Health/{method}" for method in ("Check", "List", "Watch")),
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
}
CHAT = {"model": "", "messages": [{"role": "user", "content": "hi"}]}
GENERATING = {
    "POST /v1/completions": {"prompt": "hi"},
    "POST /v1/chat/completions": CHAT,
    "POST /v1/responses": {"input": "hi"},
    "POST /v1/messages": CHAT | {"max_tokens": 4},
    "/paceline.v1.GenerationService/Generate": generation.GenerateRequest(text="hi").SerializeToString(),
}
BODIES = GENERATING | {
    "POST /tokenize": {"prompt": "hi" * 3000},
    "POST /detokenize": {"tokens": [97]},
    "POST /v1/messages/count_tokens": CHAT,
    "POST /v1/responses/input_tokens": {"input": "hi"},
}
HEADERS = {"authorization": "Bearer acme"}


class Inventory(NamedTuple):
    calls: dict[str, Callable[[], Awaitable[int | grpc.StatusCode]]]
    rate: RateLimit

    def remaining(self, unit: str) -> int:
        return int(self.rate.headers()[f"x-ratelimit-remaining-{unit}"])


def keys_of(*callers: Caller) -> Keys:
    return Keys({hashlib.sha256(caller.tenant.encode()).hexdigest(): caller for caller in callers})


async def call_route(client: httpx.AsyncClient, name: str) -> int:
    return (await client.request(*name.split(), json=BODIES.get(name), headers=HEADERS)).status_code


async def call_rpc(channel: grpc.aio.Channel, name: str) -> grpc.StatusCode:
    call = channel.unary_stream(name)(BODIES.get(name, b""), metadata=tuple(HEADERS.items()), timeout=PATIENCE_S)
    with suppress(grpc.RpcError):
        async for _ in call:
            if name not in BODIES:  # it may never end
                call.cancel()
                break
    return await call.code()


async def list_rpcs(channel: grpc.aio.Channel) -> list[str]:
    reflect = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo
    asked = [reflection_pb2.ServerReflectionRequest(list_services="")]
    [reply] = [reply async for reply in reflect(iter(asked), metadata=tuple(HEADERS.items()))]
    services = [descriptor_pool.Default().FindServiceByName(item.name) for item in reply.list_services_response.service]
    return [f"/{service.full_name}/{method.name}" for service in services for method in service.methods]


@pytest.fixture
async def inventory() -> AsyncIterator[Inventory]:
    rate = RateLimit(1000, 100_000, clock=float)  # time stands still
    keys = keys_of(Caller("acme", admin=True, rate=rate))
    with closing(Reservation("grpc", "127.0.0.1", 0)) as rpc, closing(Reservation("http", "127.0.0.1", 0)) as http:
        async with (
            scripted_workers(Script("ok"), None) as workers,
            grpc.aio.insecure_channel(rpc.address) as channel,
            plain_http_client(f"http://{http.address}") as client,
        ):
            config = RouterConfig(**workers)
            metrics = RouterMetrics(MetricRegistry(None), config.vllm_metrics)
            replica = Replica(
                config,
                rpc.port,
                http.port,
                lambda config, texts: Router.connect(config, texts=texts),
                metrics,
                keys=keys,
            )
            await replica.start(PATIENCE_S)
            routes = [f"{method} {route.path}" for route in replica._app.routes for method in route.methods - {"HEAD"}]
            calls = {name: partial(call_route, client, name) for name in routes}
            yield Inventory(calls | {name: partial(call_rpc, channel, name) for name in await list_rpcs(channel)}, rate)
            await replica.stop(linger_s=0)


async def test_every_route_and_rpc_is_metered_or_declared_free(inventory: Inventory) -> None:
    counted, charged = set(), set()
    for name, call in inventory.calls.items():
        requests, tokens = inventory.remaining("requests"), inventory.remaining("tokens")
        assert await call() in (200, grpc.StatusCode.OK) or name in FREE, name
        if inventory.remaining("requests") == requests - 1:
            counted.add(name)
        if inventory.remaining("tokens") < tokens:
            charged.add(name)
    assert inventory.calls.keys() - counted == FREE
    assert charged == GENERATING.keys()

    inventory.rate.charge(inventory.remaining("requests"), "requests")
    refusals = (429, grpc.StatusCode.RESOURCE_EXHAUSTED)
    assert {name for name, call in inventory.calls.items() if await call() in refusals} == counted


async def test_only_admins_see_other_tenants_load() -> None:
    keys = keys_of(Caller("busy"), Caller("idle"), Caller("ops", admin=True))
    async with (
        scripted_cluster(Script("ok"), keys=keys) as served,
        aclosing(served.router.generate(Request(text="hi", tenant="busy"))) as events,
    ):
        await anext(events)
        for key, load in {"busy": 1, "idle": 0, "ops": 1}.items():
            response = await served.http.get("/load", headers={"authorization": f"Bearer {key}"})
            assert response.json() == {"server_load": load}
