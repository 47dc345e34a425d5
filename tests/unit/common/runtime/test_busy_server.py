"""Calls that arrive, or are cancelled, while a server's event loop is busy."""

import asyncio
import time

import grpc
import pytest
from grpc._cython.cygrpc import ExecuteBatchError
from paceline.common.config.router import RouterConfig
from paceline.common.runtime.rpc.calls import HEALTH_CHECK, abort_on_error, writing
from paceline.common.runtime.rpc.server import ACCEPT_TIMEOUT_S, CHANNEL_OPTIONS, WorkerServer

from tests.support.waiting import PATIENCE_S, doubling_deadlines


async def codes_after_stall(stall_s, **options):
    server = WorkerServer("127.0.0.1", 0, services=(), add=lambda _: None, **options)
    with grpc.insecure_channel(f"127.0.0.1:{await server.start()}", CHANNEL_OPTIONS) as channel:
        try:
            calls = [channel.unary_unary(HEALTH_CHECK).future(b"", timeout=PATIENCE_S) for _ in range(4)]
            time.sleep(stall_s)  # noqa: ASYNC251
            return {await asyncio.to_thread(call.code) for call in calls}
        finally:
            await server.stop(0)


async def test_calls_wait_to_be_accepted_for_as_long_as_a_request_may_take():
    assert RouterConfig().progress_timeout_s <= ACCEPT_TIMEOUT_S
    for margin_s in doubling_deadlines():
        assert margin_s < 20, "gRPC's own limit of 30 s still applies"
        if grpc.StatusCode.CANCELLED in await codes_after_stall(1 + margin_s, accept_timeout_s=1):
            break
    assert await codes_after_stall(1 + margin_s) == {grpc.StatusCode.OK}


async def test_a_write_that_races_with_a_cancellation_is_no_internal_error(caplog):
    class ClosedCall:
        async def write(self, message):
            raise ExecuteBatchError

    with pytest.raises(asyncio.CancelledError):
        async with abort_on_error(ClosedCall()), writing(ClosedCall(), PATIENCE_S) as write:
            await write(b"")
    assert not caplog.records
