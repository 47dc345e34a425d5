"""Draining a replica that shares its ports with another: requests finish, resume there, or fail explicitly."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass

import grpc
import httpx
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from paceline.common.config.router import RouterConfig
from paceline.common.runtime.machine.ports import Reservation
from paceline.router.backend import Backend
from paceline.router.router import Router
from paceline.router.serve.replica import Replica
from paceline.text.pool import TextPool
from paceline.v1.generation_pb2 import ListModelsRequest
from paceline.v1.generation_pb2_grpc import GenerationServiceStub
from paceline_client import AsyncClient

from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded, until
from tests.unit.router.ingress_kit import CountingVerifier, counting_verifier

PROMPT = [5, 6, 7]
MAX_TOKENS = 4000


@dataclass
class Replicas:
    """Two replicas on the same ports. The second listens only once a test starts it."""

    draining: Replica
    staying: Replica
    verifier: CountingVerifier
    address: str
    client: AsyncClient
    web: httpx.AsyncClient
    waits: list[float]
    """The client's delays between attempts."""

    async def ask(self, *, stream: bool) -> httpx.Response:
        """Send a completion request over plain HTTP."""
        return await self.web.post(
            "/v1/completions", json={"prompt": PROMPT, "max_tokens": MAX_TOKENS, "stream": stream}
        )

    async def wait_running(self, num_requests: int) -> None:
        """Wait until this many requests are running. Only the first replica may be listening."""

        async def busy() -> bool:
            status = (await self.web.get("/internal/status")).json()
            return bool(status["stats"]["under_way"] == num_requests)

        await until(busy, f"{num_requests} requests to be running")


@asynccontextmanager
async def replicas(drain_timeout_s: float) -> AsyncIterator[Replicas]:
    async def connect(config: RouterConfig, texts: TextPool) -> Backend:
        return await Router.connect(config, texts=texts)

    async def wait(seconds: float) -> None:
        waits.append(seconds)
        await asyncio.sleep(seconds)

    waits: list[float] = []
    async with counting_verifier() as (worker, verifier):
        with (
            closing(Reservation("grpc_port", "127.0.0.1", 0)) as grpc_port,
            closing(Reservation("http_port", "127.0.0.1", 0)) as http_port,
        ):
            config = RouterConfig(verifiers=(worker,), drain_timeout_s=drain_timeout_s)
            draining, staying = (Replica(config, grpc_port.port, http_port.port, connect) for _ in range(2))
            await draining.start(FOREVER_S)
            async with (
                AsyncClient(grpc_port.address, sleep=wait) as client,
                httpx.AsyncClient(base_url=f"http://{http_port.address}", timeout=PATIENCE_S) as web,
            ):
                yield Replicas(draining, staying, verifier, grpc_port.address, client, web, waits)
            await bounded(staying.stop())


async def test_requests_that_outlast_the_drain_resume_elsewhere_or_fail_explicitly() -> None:
    async with replicas(drain_timeout_s=0.1) as both:
        generation = both.client.stream(PROMPT, max_tokens=MAX_TOKENS)
        await anext(generation)
        streamed, unstreamed = (asyncio.create_task(both.ask(stream=stream)) for stream in (True, False))
        await both.wait_running(3)
        await both.staying.start(FOREVER_S)
        await bounded(both.draining.stop())
        refused = await unstreamed
        assert (refused.status_code, refused.headers["retry-after"]) == (503, "0")
        assert "shutting down" in refused.json()["error"]["message"]
        body = (await streamed).text
        assert "[DONE]" not in body
        assert body.rstrip().splitlines()[-1].startswith('data: {"error":')
        while not generation.resumes:
            await anext(generation)
        both.verifier.finishing = True
        done = await generation.result()
        assert done.token_ids == tuple(range(3, 3 + len(done.token_ids)))
        assert (done.resumes, both.waits) == (1, [0.0]), "the next attempt is immediate and reaches the other replica"


async def test_a_drain_waits_for_running_requests_only() -> None:
    async with replicas(drain_timeout_s=FOREVER_S) as both, grpc.aio.insecure_channel(both.address) as channel:
        generation = both.client.stream(PROMPT, max_tokens=MAX_TOKENS)
        await anext(generation)
        streamed = asyncio.create_task(both.ask(stream=True))
        await both.wait_running(2)
        watching = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
        assert (await bounded(watching.read())).status == health_pb2.HealthCheckResponse.SERVING
        await both.staying.start(FOREVER_S)
        draining = asyncio.create_task(both.draining.stop(linger_s=0))
        assert (await bounded(watching.read())).status == health_pb2.HealthCheckResponse.NOT_SERVING
        assert (await both.client.models())[0].id == "counting"  # served by the other replica
        both.verifier.finishing = True
        assert (await generation.result()).resumes == 0
        assert (await streamed).text.rstrip().endswith("[DONE]")
        await bounded(draining)


@pytest.mark.parametrize("stream", [True, False])
async def test_a_request_on_an_open_connection_is_served_during_the_drain(stream: bool) -> None:
    async with replicas(drain_timeout_s=FOREVER_S) as both:
        request = {"prompt": PROMPT, "max_tokens": MAX_TOKENS, "stream": True}
        async with both.web.stream("POST", "/v1/completions", json=request) as first:
            lines = first.aiter_lines()
            await anext(lines)
            draining = asyncio.create_task(both.draining.stop(linger_s=FOREVER_S))
            await until(lambda: is_refused(both.web.base_url.port), "the replica to stop listening")
            both.verifier.finishing = True
            assert "data: [DONE]" in [line async for line in lines]
        second = await both.ask(stream=stream)  # nothing listens, so only the first connection can serve it
        assert (second.status_code, second.headers["connection"]) == (200, "close")
        assert '"text":"3 "' in second.text
        await bounded(draining)


async def test_grpc_calls_that_follow_each_other_move_to_another_replica() -> None:
    async def call_until_drained() -> None:
        async with grpc.aio.insecure_channel(both.address, [("grpc.use_local_subchannel_pool", 1)]) as channel:
            while not drained.is_set():
                await GenerationServiceStub(channel).ListModels(ListModelsRequest(), timeout=PATIENCE_S)
                served.add(channel)

    served: set[grpc.aio.Channel] = set()
    drained = asyncio.Event()
    async with replicas(drain_timeout_s=FOREVER_S) as both, asyncio.timeout(PATIENCE_S), asyncio.TaskGroup() as clients:
        for _ in range(8):
            clients.create_task(call_until_drained())
        await until(lambda: len(served) == 8)
        await both.staying.start(FOREVER_S)
        await both.draining.stop()
        drained.set()


async def is_refused(port: int | None) -> bool:
    try:
        _, writer = await asyncio.open_connection("127.0.0.1", port)
    except ConnectionError:
        return True
    writer.close()
    return False
