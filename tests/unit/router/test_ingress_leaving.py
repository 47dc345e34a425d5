"""A replica that leaves while another one shares its ports: answers end, go on there, or say that they do not."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass

import grpc
import httpx
from grpc_health.v1 import health_pb2, health_pb2_grpc
from paceline.config.router import RouterConfig
from paceline.router.backend import Backend
from paceline.router.router import Router
from paceline.router.serve.replica import Replica
from paceline.runtime.ports import Reservation
from paceline.text.pool import TextPool
from paceline_client import AsyncClient

from tests.unit.router.ingress_kit import CountingVerifier, counting_verifier
from tests.waiting import FOREVER_S, PATIENCE_S, bounded, until

PROMPT = [5, 6, 7]
MANY = 4000


@dataclass
class Replicas:
    """Two on the same ports; the second one listens once it is started."""

    leaving: Replica
    staying: Replica
    verifier: CountingVerifier
    address: str
    client: AsyncClient
    web: httpx.AsyncClient
    waits: list[float]
    """Of the client, between attempts."""

    async def ask(self, *, stream: bool) -> httpx.Response:
        """Over plain HTTP."""
        return await self.web.post("/v1/completions", json={"prompt": PROMPT, "max_tokens": MANY, "stream": stream})

    async def busy_with(self, answers: int) -> None:
        """Wait until so many are under way on the first, while it is the only one."""

        async def busy() -> bool:
            status = (await self.web.get("/internal/status")).json()
            return bool(status["stats"]["under_way"] == answers)

        await until(busy, f"{answers} answers to be under way")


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
            leaving, staying = (Replica(config, grpc_port.port, http_port.port, connect) for _ in range(2))
            await leaving.start(FOREVER_S)
            async with (
                AsyncClient(grpc_port.address, sleep=wait) as client,
                httpx.AsyncClient(base_url=f"http://{http_port.address}", timeout=PATIENCE_S) as web,
            ):
                yield Replicas(leaving, staying, verifier, grpc_port.address, client, web, waits)
            await bounded(staying.stop())


async def test_what_takes_too_long_goes_on_elsewhere_or_says_that_it_does_not() -> None:
    async with replicas(drain_timeout_s=0.1) as both:
        answer = both.client.stream(PROMPT, max_tokens=MANY)
        await anext(answer)
        streamed, whole = (asyncio.create_task(both.ask(stream=stream)) for stream in (True, False))
        await both.busy_with(3)
        await both.staying.start(FOREVER_S)
        await bounded(both.leaving.stop())
        refused = await whole
        assert (refused.status_code, refused.headers["retry-after"]) == (503, "0")
        assert "about to stop" in refused.json()["error"]["message"]
        told = (await streamed).text
        assert "[DONE]" not in told
        assert told.rstrip().splitlines()[-1].startswith('data: {"error":')
        while not answer.resumes:
            await anext(answer)
        both.verifier.finishing = True
        done = await answer.result()
        assert done.token_ids == tuple(range(3, 3 + len(done.token_ids)))
        assert (done.resumes, both.waits) == (1, [0.0]), "the next attempt is made at once, and not here"


async def test_what_ends_in_time_is_waited_for_and_nothing_else() -> None:
    async with replicas(drain_timeout_s=FOREVER_S) as both, grpc.aio.insecure_channel(both.address) as channel:
        answer = both.client.stream(PROMPT, max_tokens=MANY)
        await anext(answer)
        streamed = asyncio.create_task(both.ask(stream=True))
        await both.busy_with(2)
        watching = health_pb2_grpc.HealthStub(channel).Watch(health_pb2.HealthCheckRequest())
        assert (await bounded(watching.read())).status == health_pb2.HealthCheckResponse.SERVING
        await both.staying.start(FOREVER_S)
        leaving = asyncio.create_task(both.leaving.stop())
        assert (await bounded(watching.read())).status == health_pb2.HealthCheckResponse.NOT_SERVING
        assert (await both.client.models())[0].id == "counting"  # the other's answer
        both.verifier.finishing = True
        assert (await answer.result()).resumes == 0
        assert (await streamed).text.rstrip().endswith("[DONE]")
        await bounded(leaving)
