"""The replica without Ray, its lazy backend, port reservations and the reaper."""

import asyncio
import os
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from contextlib import closing
from pathlib import Path

import grpc
import httpx
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from paceline.common.config.router import RouterConfig
from paceline.common.runtime.machine.ports import Reservation, bracketed, shared_socket
from paceline.common.runtime.programs import reaper
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.common.types.requests import Completed, Request
from paceline.router.backend import Backend, LazyBackend
from paceline.router.serve.ray_environment import RayEnvironment
from paceline.router.serve.replica import Replica
from paceline.text.pool import TextPool
from paceline.v1 import generation_pb2 as generation
from paceline.v1 import generation_pb2_grpc as generation_grpc

from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded, until
from tests.unit.router.scripted_router import ScriptedRouter


def connects_at(attempt: int, router: ScriptedRouter, attempts: list[int]) -> Callable[[], Awaitable[Backend]]:
    async def connect() -> Backend:
        attempts.append(len(attempts) + 1)
        if len(attempts) < attempt:
            raise Unavailable("no verifier is reachable")
        return router

    return connect


SLEEPER = [sys.executable, "-c", f"import time; time.sleep({FOREVER_S})"]


async def test_a_backend_connects_in_the_background() -> None:
    attempts: list[int] = []
    router = ScriptedRouter()
    backend = LazyBackend(connects_at(2, router, attempts))
    with pytest.raises(Unavailable, match="not connected to a verifier"):
        await anext(backend.stream(Request(text="x")))
    assert (backend.models(), backend.stats()["connected"]) == ((), False)

    async def connected() -> bool:
        return not backend.unready_reason

    await until(connected)
    events = [event async for event in backend.stream(Request(text="x"))]
    assert isinstance(events[-1], Completed)
    assert attempts == [1, 2]
    assert backend.stats()["connected"]
    router.served = ()
    assert backend.unready_reason.endswith("is up")
    await backend.close(0)
    assert router.shut


async def test_an_unexpected_error_while_connecting_is_exposed() -> None:
    async def connect() -> Backend:
        raise KeyError("a bug")

    backend = LazyBackend(connect)
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    assert isinstance(backend.failure, KeyError)
    await backend.close(0)


async def has_health(channel: grpc.aio.Channel, status: int) -> bool:
    response = await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())
    return bool(response.status == status)


def health_error(replica: Replica) -> str:
    """Return the health check's error, or "" if it passes."""
    try:
        replica.check()
    except Unavailable as error:
        return str(error)
    return ""


async def test_a_replica_serves_both_protocols_and_reports_readiness() -> None:
    router = ScriptedRouter(served=())

    async def connect(config: RouterConfig, texts: TextPool) -> Backend:
        return router

    ports = [Reservation(name, "127.0.0.1", 0) for name in ("grpc_port", "http_port")]
    replica = Replica(RouterConfig(), ports[0].port, ports[1].port, connect)
    with pytest.raises(Unavailable, match="HTTP server"):
        replica.check()
    await replica.start()
    replica.check()
    async with (
        grpc.aio.insecure_channel(ports[0].address) as channel,
        httpx.AsyncClient(base_url=f"http://{ports[1].address}", timeout=PATIENCE_S) as client,
    ):
        await until(lambda: has_health(channel, health_pb2.HealthCheckResponse.NOT_SERVING))
        assert replica.status().unready_reason == "no verifier is up"
        assert (await client.get("/readyz")).status_code == 503
        router.served = ScriptedRouter().served
        await until(lambda: has_health(channel, health_pb2.HealthCheckResponse.SERVING))
        assert (replica.status().unready_reason, replica.status().model_id) == ("", "fake")
        stub = generation_grpc.GenerationServiceStub(channel)  # type: ignore[no-untyped-call]
        assert [_ async for _ in stub.Generate(generation.GenerateRequest(text="x"))]
        assert (await client.post("/v1/completions", json={"prompt": "x"})).status_code == 200
        assert (await client.get("/internal/status")).json()["pid"] == os.getpid()
    replica.check()
    await replica._grpc.stop(0)  # simulates a crash
    await until(lambda: health_error(replica) == "the gRPC server task has stopped")
    await replica.stop()
    assert router.shut
    for port in ports:
        port.close()


async def test_a_replica_listens_when_it_can_serve_or_has_waited_long_enough() -> None:
    asked, reached = asyncio.Event(), asyncio.Event()

    async def connect(config: RouterConfig, texts: TextPool) -> Backend:
        asked.set()
        await reached.wait()
        return ScriptedRouter()

    async def listens() -> bool:
        try:
            _, writer = await asyncio.open_connection("127.0.0.1", ports[1].port)
        except ConnectionRefusedError:
            return False
        writer.close()
        return True

    ports = [Reservation(name, "127.0.0.1", 0) for name in ("grpc_port", "http_port")]
    early = Replica(RouterConfig(), ports[0].port, ports[1].port, connect)
    starting = asyncio.create_task(early.start(FOREVER_S))
    await bounded(asked.wait())
    assert not await listens()  # so the kernel routes no connection to it
    late = Replica(RouterConfig(), ports[0].port, ports[1].port, connect)
    await late.start(0.05)
    assert await listens()  # to report that it has no verifier
    await late.stop()
    reached.set()
    await bounded(starting)
    assert await listens()
    await early.stop()
    for port in ports:
        port.close()


def test_a_reserved_port_can_be_shared_but_not_reserved_again() -> None:
    reservation = Reservation("grpc_port", "127.0.0.1", 0)
    with shared_socket("127.0.0.1", reservation.port) as first, shared_socket("127.0.0.1", reservation.port) as second:
        first.listen()
        second.listen()
        with pytest.raises(
            InvalidRequest, match=f"http_port: expected a free port, got '127.0.0.1:{reservation.port}'"
        ):
            Reservation("http_port", "127.0.0.1", reservation.port)
    with pytest.raises(InvalidRequest, match="expected a free port"):
        Reservation("http_port", "127.0.0.1", reservation.port)
    reservation.close()
    Reservation("http_port", "127.0.0.1", reservation.port).close()


def test_a_reservation_takes_no_connections() -> None:
    with closing(Reservation("grpc_port", "127.0.0.1", 0)) as reservation:
        address = ("127.0.0.1", reservation.port)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address, timeout=PATIENCE_S).close()
        with shared_socket(*address) as listener:
            listener.listen()
            listener.settimeout(PATIENCE_S)
            for _ in range(32):
                with socket.create_connection(address, timeout=PATIENCE_S) as client, listener.accept()[0] as accepted:
                    assert accepted.getpeername() == client.getsockname()


def test_a_foreign_address_cannot_be_reserved() -> None:
    with pytest.raises(InvalidRequest, match=r"grpc_port: expected a free port, got '192\.0\.2\.77:5'"):
        Reservation("grpc_port", "192.0.2.77", 5)
    with pytest.raises(InvalidRequest, match="grpc_port"):
        Reservation("grpc_port", "no.such.host.invalid", 5)


def test_ipv6_hosts_are_bracketed() -> None:
    assert [bracketed(host) for host in ("::1", "127.0.0.1", "localhost")] == ["[::1]", "127.0.0.1", "localhost"]


def test_the_reaper_kills_marked_processes_and_removes_the_folder(tmp_path: Path) -> None:
    before = dict(os.environ)
    try:
        with RayEnvironment() as environment:
            assert Path(environment.folder).is_dir()
            assert os.environ["RAY_AUTH_MODE"] == "token"
            marked = subprocess.Popen(SLEEPER)
            other = subprocess.Popen(SLEEPER, env=before)
            while not Path(f"/proc/{marked.pid}/environ").read_bytes().count(reaper.MARKER_VARIABLE.encode()):
                pass
        assert marked.wait(PATIENCE_S) == -9
        assert other.poll() is None
        assert not Path(environment.folder).exists()
        other.kill()
        other.wait()
    finally:
        os.environ.clear()
        os.environ.update(before)
