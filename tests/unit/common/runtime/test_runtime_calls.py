"""Stalled calls and unknown methods do not block other calls."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from paceline.common.runtime.rpc.calls import HEALTH_CHECK, MAX_AUXILIARY_CALLS, writing

from tests.support.waiting import FOREVER_S, PATIENCE_S, bounded, until
from tests.unit.common.runtime.test_runtime_server import NAME, describe, serving, until_served


async def nothing() -> AsyncIterator[bytes]:
    """A request stream that never yields."""
    await asyncio.sleep(FOREVER_S)
    yield b""


def silent(channel: Any, method: str) -> Any:
    """Start a call that sends no request."""
    return channel.stream_unary(method)(nothing(), timeout=FOREVER_S)


async def test_silent_calls_do_not_block_others() -> None:
    async with serving(max_calls=1) as (_, channel):
        checks = [silent(channel, HEALTH_CHECK) for _ in range(2 * MAX_AUXILIARY_CALLS)]
        await until(lambda: sum(check.done() for check in checks) == MAX_AUXILIARY_CALLS, "half of them to give way")
        assert (await describe(channel)).incarnation == "i"
        health = await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest(), timeout=PATIENCE_S)
        assert health.status == health_pb2.HealthCheckResponse.SERVING
        for check in checks:
            check.cancel()


async def test_a_missing_request_times_out_with_a_status_that_clients_retry() -> None:
    async with serving(max_calls=1, request_timeout_s=0.2) as (_, channel):
        call = silent(channel, f"/{NAME}/Describe")
        assert await bounded(call.code()) is grpc.StatusCode.UNAVAILABLE
        await until_served(channel)


async def test_a_call_that_ends_without_a_request_is_refused() -> None:
    async with serving() as (_, channel):
        call = channel.stream_unary(f"/{NAME}/Describe")(timeout=PATIENCE_S)
        await call.done_writing()
        assert await bounded(call.code()) is grpc.StatusCode.INVALID_ARGUMENT


async def test_slots_are_released_however_a_call_ends() -> None:
    arrived = 0

    async def wait(context: Any) -> None:
        nonlocal arrived
        arrived += 1
        if arrived < 4:
            await asyncio.sleep(FOREVER_S)

    async with serving(wait, max_calls=1) as (_, channel):
        for number in range(1, 4):
            call = asyncio.create_task(describe(channel))
            await until(lambda number=number: arrived == number)
            call.cancel()

        async def served() -> bool:
            with suppress(grpc.aio.AioRpcError):
                return (await describe(channel)).incarnation == "i"
            return False

        await until(served)


@pytest.mark.parametrize("method", [b"/nobody/knows", b"/\xff", b"/paceline.v1.DraftService/\xff\xfe", b"no method"])
async def test_unknown_method_is_rejected_and_the_server_survives(method: Any) -> None:
    """A method name that is not UTF-8 crashes a plain grpcio server."""
    async with serving() as (_, channel):
        for _ in range(3):
            call = channel.unary_unary(method)(b"", timeout=PATIENCE_S)
            assert await call.code() is grpc.StatusCode.UNIMPLEMENTED
        assert (await describe(channel)).incarnation == "i"


async def test_only_the_time_that_a_message_waits_counts_against_its_reader() -> None:
    read: asyncio.Queue[int] = asyncio.Queue(2)
    context: Any = SimpleNamespace(write=read.put)

    async def respond() -> None:
        async with writing(context, 0.01) as write:
            for message in range(3):
                await asyncio.sleep(0.03)  # a slow step is not the reader's fault
                await write(message)

    responding = asyncio.create_task(respond())
    await until(responding.done)
    assert isinstance(responding.exception(), TimeoutError)
    assert read.full()
