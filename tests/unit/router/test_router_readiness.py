"""A router without a verifier answers 503, and stays in rotation unless another router can serve."""

from contextlib import AsyncExitStack, asynccontextmanager, closing

import grpc
import httpx
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from paceline.common.config.router import RouterConfig
from paceline.common.runtime.machine.ports import Reservation
from paceline.common.runtime.rpc.server import LIVENESS, READINESS, health_servers
from paceline.router.router import Router
from paceline.router.serve.peers import PEERS_VARIABLE
from paceline.router.serve.replica import Replica
from paceline.v1 import generation_pb2 as generation
from paceline.v1.generation_pb2_grpc import GenerationServiceStub

from tests.support.waiting import PATIENCE_S, until
from tests.unit.router.ingress_kit import counting_verifier

PEER_HOST = "127.0.0.2"
CHAT = {"model": "counting", "max_tokens": 1, "messages": [{"role": "user", "content": "x"}]}


@pytest.fixture
async def ports():
    async with AsyncExitStack() as stack:
        names = ("verifier", "grpc", "http", "health")
        yield {name: stack.enter_context(closing(Reservation(name, "127.0.0.1", 0))) for name in names}


@asynccontextmanager
async def router(ports):
    """Yield a function that checks a service on the health port of a router whose verifier is not up yet."""
    config = RouterConfig(verifiers=(ports["verifier"].address,), health_port=ports["health"].port, reconnect_max_s=0.1)
    replica = Replica(config, ports["grpc"].port, ports["http"].port, lambda config, _: Router.connect(config))
    await replica.start(0)
    async with grpc.aio.insecure_channel(ports["health"].address) as channel:

        async def is_healthy(service):
            response = await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(service=service))
            return response.status == health_pb2.HealthCheckResponse.SERVING

        try:
            yield is_healthy
        finally:
            await replica.stop(linger_s=0)


async def assert_unavailable(web, *requests):
    for method, path, body in requests:
        response = await web.request(method, path, json=body)
        assert (path, response.status_code, response.headers.get("retry-after")) == (path, 503, "1")


async def test_before_the_first_verifier_every_api_is_unavailable(ports):
    async with (
        router(ports) as is_healthy,
        httpx.AsyncClient(base_url=f"http://{ports['http'].address}", timeout=PATIENCE_S) as web,
        grpc.aio.insecure_channel(ports["grpc"].address) as channel,
    ):
        await until(lambda: is_healthy(READINESS))
        assert (await is_healthy(LIVENESS), await is_healthy("")) == (True, False)
        statuses = [(await web.get(path)).status_code for path in ("/healthz", "/readyz", "/health", "/ping")]
        assert statuses == [200, 503, 503, 503]
        await assert_unavailable(
            web,
            ("POST", "/v1/completions", {"prompt": "x"}),
            ("POST", "/v1/chat/completions", CHAT),
            ("POST", "/v1/chat/completions", CHAT | {"stream": True}),
            ("POST", "/v1/responses", {"input": "x"}),
            ("POST", "/v1/messages", CHAT),
            ("POST", "/v1/messages/count_tokens", {"model": "counting", "messages": CHAT["messages"]}),
            ("POST", "/tokenize", {"prompt": "x"}),
        )
        stub = GenerationServiceStub(channel)
        for call in (
            stub.Generate(generation.GenerateRequest(text="x")),
            stub.ListModels(generation.ListModelsRequest()),
        ):
            assert await call.code() is grpc.StatusCode.UNAVAILABLE
            assert "not connected to a verifier yet" in await call.details()


async def test_a_router_stays_ready_after_its_last_verifier_has_gone(ports, monkeypatch):
    async def has_noticed():
        return not await is_healthy("")

    monkeypatch.setenv(PEERS_VARIABLE, "127.0.0.1")  # its only peer is itself
    async with router(ports) as is_healthy, httpx.AsyncClient(base_url=f"http://{ports['http'].address}") as web:
        async with counting_verifier(ports["verifier"].port):
            await until(lambda: is_healthy(""))
        await until(has_noticed)
        assert await is_healthy(READINESS)
        await assert_unavailable(web, ("POST", "/v1/completions", {"prompt": [5]}))


async def test_a_router_without_a_verifier_is_unready_only_while_another_has_one(ports, monkeypatch):
    async def is_unready():
        return not await is_healthy(READINESS)

    monkeypatch.setenv(PEERS_VARIABLE, PEER_HOST)
    [peer] = health_servers(PEER_HOST, ports["health"].port)
    await peer.start()
    async with router(ports) as is_healthy:
        assert await is_unready()
        await peer.set_serving(False)
        await until(lambda: is_healthy(READINESS))
        await peer.set_serving(True)
        await until(is_unready)
        async with counting_verifier(ports["verifier"].port):
            await until(lambda: is_healthy(READINESS))
    await peer.stop(0)
