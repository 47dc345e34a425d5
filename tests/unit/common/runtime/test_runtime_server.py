"""A worker's server over a real connection: health, reflection, a taken port, errors as statuses, a graceful stop."""

import asyncio
import logging
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc
from paceline.common.runtime.machine.ports import authority
from paceline.common.runtime.rpc.calls import abort
from paceline.common.runtime.rpc.server import CHANNEL_OPTIONS, MAX_MESSAGE_BYTES, WorkerServer, stop_signals
from paceline.common.runtime.rpc.status import RETRY_AFTER_KEY, error_from
from paceline.common.types.errors import InvalidRequest, Overloaded, PacelineError, Unavailable
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as draft
from paceline.v1 import draft_pb2_grpc as draft_grpc

from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded, until

NAME = "paceline.v1.DraftService"
Behaviour = Callable[[Any], Awaitable[None]]


class Servicer(draft_grpc.DraftServiceServicer):
    """Runs a scripted action before it responds to Describe."""

    def __init__(self, behaviour: Behaviour) -> None:
        self._behaviour = behaviour

    async def Describe(self, request: Any, context: Any) -> draft.DraftDescription:  # noqa: N802
        await self._behaviour(context)
        return draft.DraftDescription(incarnation="i")


async def at_once(context: Any) -> None:
    """Return immediately."""


def server_with(behaviour: Behaviour = at_once, host: str = "127.0.0.1", port: int = 0, **options: Any) -> WorkerServer:
    def add(server: grpc.aio.Server) -> None:
        draft_grpc.add_DraftServiceServicer_to_server(Servicer(behaviour), server)  # type: ignore[no-untyped-call]

    return WorkerServer(host, port, services=(NAME,), add=add, **options)


@asynccontextmanager
async def serving(behaviour: Behaviour = at_once, **options: Any) -> AsyncIterator[tuple[WorkerServer, Any]]:
    server = server_with(behaviour, **options)
    port = await server.start()
    async with grpc.aio.insecure_channel(f"127.0.0.1:{port}", options=CHANNEL_OPTIONS) as channel:
        yield server, channel
    await server.stop(0)


async def describe(channel: Any, **options: Any) -> draft.DraftDescription:
    stub = draft_grpc.DraftServiceStub(channel)  # type: ignore[no-untyped-call]
    description = await stub.Describe(common.DescribeRequest(), timeout=PATIENCE_S, **options)
    assert isinstance(description, draft.DraftDescription)
    return description


async def until_served(channel: Any) -> None:
    """Call a server with a tiny timeout until it answers. On a busy machine, a sound call can miss the timeout too."""

    async def is_served() -> bool:
        try:
            description = await describe(channel)
        except grpc.aio.AioRpcError as error:
            if error.code() is not grpc.StatusCode.UNAVAILABLE:
                raise
            return False
        assert description.incarnation == "i"
        return True

    await until(is_served, "an answer")


async def failing(error: Exception) -> grpc.aio.AioRpcError:
    """Return the status that the client receives for an error."""

    async def fail(context: Any) -> None:
        await abort(context, error)

    async with serving(fail) as (_, channel):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await describe(channel)
        return caught.value


async def test_health_follows_the_server_and_each_service() -> None:
    async with serving() as (server, channel):
        stub = health_pb2_grpc.HealthStub(channel)

        async def status(name: str) -> int:
            return int((await stub.Check(health_pb2.HealthCheckRequest(service=name), timeout=PATIENCE_S)).status)

        assert [await status(name) for name in ("", NAME)] == [health_pb2.HealthCheckResponse.SERVING] * 2
        await server.set_serving(False)
        assert [await status(name) for name in ("", NAME)] == [health_pb2.HealthCheckResponse.NOT_SERVING] * 2
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await status("nobody")
        assert caught.value.code() is grpc.StatusCode.NOT_FOUND


async def test_an_unimplemented_health_method_is_not_an_internal_error(caplog: pytest.LogCaptureFixture) -> None:
    async with serving() as (_, channel):
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await health_pb2_grpc.HealthStub(channel).List(health_pb2.HealthListRequest(), timeout=PATIENCE_S)
    assert caught.value.code() is grpc.StatusCode.UNIMPLEMENTED
    assert not caplog.records


@pytest.mark.parametrize("sent", [b"", b"PRI * HT", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", b"GET / HTTP/1.1\r\n"])
async def test_a_connection_without_a_handshake_is_closed(sent: bytes) -> None:
    async with serving(handshake_timeout_s=0.1) as (server, channel):
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(sent)
        with suppress(ConnectionError):
            while await bounded(reader.read(1024)):
                pass
        writer.close()
        await until_served(channel)


async def test_oversized_headers_are_refused() -> None:
    async with serving() as (_, channel):
        assert (await describe(channel, metadata=(("x", "a" * 4_000),))).incarnation == "i"
        for size in (20_000, 5_000_000):
            with pytest.raises(grpc.aio.AioRpcError) as caught:
                await describe(channel, metadata=(("x", "a" * size),))
            assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_reflection_lists_the_services() -> None:
    async with serving() as (_, channel):
        call = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(timeout=PATIENCE_S)
        await call.write(reflection_pb2.ServerReflectionRequest(list_services=""))
        response = await call.read()
        names = {service.name for service in response.list_services_response.service}
        assert {NAME, "grpc.health.v1.Health", "grpc.reflection.v1alpha.ServerReflection"} == names
        await call.done_writing()


async def test_a_taken_port_is_an_error_that_says_so() -> None:
    async with serving() as (server, _):
        rival = server_with(port=server.port)
        with pytest.raises(OSError, match=f"cannot listen on 127.0.0.1:{server.port}"):
            await rival.start()
        await rival.stop(0)


def test_ipv6_addresses_are_bracketed() -> None:
    assert authority("127.0.0.1", 80) == "127.0.0.1:80"
    assert authority("::1", 80) == "[::1]:80"


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (InvalidRequest("top_p", expected="a number", got="ö", hint="try 1"), grpc.StatusCode.INVALID_ARGUMENT),
        (Unavailable("no target serves"), grpc.StatusCode.UNAVAILABLE),
    ],
)
async def test_an_error_arrives_as_its_status_with_its_text(error: PacelineError, code: grpc.StatusCode) -> None:
    status = await failing(error)
    assert (status.code(), status.details()) == (code, str(error))
    assert str(error_from(status.code(), status.details() or "")) == str(error)


@pytest.mark.parametrize("got", ["x" * 100_000, "\U0001f6b4" * 100_000])
async def test_a_long_text_still_arrives_as_its_status(got: str) -> None:
    status = await failing(InvalidRequest("stop", expected="short strings", got=got))
    assert status.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert (status.details() or "").startswith("stop: expected short strings, got ")


async def test_overload_carries_retry_after() -> None:
    status = await failing(Overloaded("the queue is full", retry_after_s=0.25))
    assert status.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert dict(status.trailing_metadata() or ())[RETRY_AFTER_KEY] == "250"


async def test_an_internal_error_is_logged_and_its_text_withheld(caplog: pytest.LogCaptureFixture) -> None:
    status = await failing(ValueError("a prompt, perhaps"))
    assert status.code() is grpc.StatusCode.INTERNAL
    assert "prompt" not in (status.details() or "")
    (record,) = (record for record in caplog.records if record.name == "paceline.common.runtime.rpc.calls")
    assert record.levelno == logging.ERROR
    assert record.exc_info


async def test_calls_above_the_limit_are_refused_at_once() -> None:
    arrived, release = asyncio.Event(), asyncio.Event()

    async def wait(context: Any) -> None:
        arrived.set()
        await release.wait()

    async with serving(wait, max_calls=1) as (_, channel):
        first = asyncio.create_task(describe(channel))
        await arrived.wait()
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await describe(channel)
        assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
        release.set()
        assert (await first).incarnation == "i"


async def test_a_message_above_the_limit_is_refused() -> None:
    async with serving() as (_, channel):
        call = channel.unary_unary(f"/{NAME}/Describe")
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await call(b"x" * (MAX_MESSAGE_BYTES + 1), timeout=PATIENCE_S)
        assert caught.value.code() is grpc.StatusCode.RESOURCE_EXHAUSTED


async def test_a_stop_lets_running_calls_finish_and_refuses_new_ones() -> None:
    arrived, release = asyncio.Event(), asyncio.Event()

    async def wait(context: Any) -> None:
        if not arrived.is_set():
            arrived.set()
            await release.wait()

    async with serving(wait) as (server, channel):
        first = asyncio.create_task(describe(channel))
        await arrived.wait()
        stopping = asyncio.create_task(server.stop(FOREVER_S))

        async def refused() -> bool:
            try:
                await describe(channel)
            except grpc.aio.AioRpcError as error:
                return error.code() is grpc.StatusCode.UNAVAILABLE
            return False

        await until(refused, "calls to be refused")
        assert not first.done()
        release.set()
        assert (await first).incarnation == "i"
        await bounded(stopping)


async def test_an_idle_server_stops_immediately() -> None:
    async with serving() as (server, channel):
        await describe(channel)
        await bounded(server.stop(FOREVER_S))


async def test_a_stop_ends_calls_that_do_not_finish() -> None:
    arrived = asyncio.Event()

    async def wait(context: Any) -> None:
        arrived.set()
        await asyncio.sleep(FOREVER_S)

    async with serving(wait) as (server, channel):
        first = asyncio.create_task(describe(channel))
        await arrived.wait()
        await bounded(server.stop(0.05))
        with pytest.raises(grpc.aio.AioRpcError):
            await first


async def test_every_signal_to_stop_is_counted() -> None:
    signals = stop_signals()
    for number in (signal.SIGTERM, signal.SIGINT):
        os.kill(os.getpid(), number)
    for _ in range(2):
        await bounded(signals.acquire())
    assert signals.locked()
