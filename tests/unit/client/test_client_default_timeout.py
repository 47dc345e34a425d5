"""Without a timeout, the SDK sends no deadline, and bounds only outages and silence."""

import asyncio
from contextlib import closing

import grpc
import pytest
from paceline_client import AsyncClient, ConnectionLostError, DeadlineExceededError, RetryPolicy
from paceline_client._errors import RpcFailure
from paceline_client._proto import generation_pb2
from paceline_client._resume import RequestState
from paceline_client._watchdog import CHECK_INTERVAL_S, MAX_SILENCE_S

from tests.support.skipping_loop import SkippingLoop
from tests.unit.client.test_client_resume import DIES, Clock, refusing
from tests.unit.client.test_client_scripted import Act, AnyClient, FakeRouter, Server, assert_complete

LOST = RpcFailure(grpc.StatusCode.UNAVAILABLE, "gone")
both_clients = pytest.mark.parametrize("kind", ["sync", "async"])


@both_clients
async def test_only_an_explicit_timeout_becomes_a_deadline(kind):
    router = FakeRouter()
    async with Server(router) as server, AnyClient(kind, server.address) as client:
        await client.generate()
        await client.generate(timeout=5000)
    assert router.time_left[0] is None
    assert 0 < router.time_left[1] < 5100


@both_clients
async def test_an_outage_ends_a_response_after_ten_minutes(kind):
    clock, router = Clock(), FakeRouter(DIES, *[refusing(50_000)] * 20)
    async with Server(router) as server, AnyClient(kind, server.address, clock=clock) as client:
        clock.pass_waits(client)
        with pytest.raises(ConnectionLostError, match="after 4 tokens"):
            await client.generate()
    assert 540 < sum(client.waits) < 600


@both_clients
async def test_a_token_renews_the_time_for_outages(kind):
    outage = [Act(tokens=3), *[refusing(50_000)] * 8]
    clock, router = Clock(), FakeRouter(*outage * 3)
    async with Server(router) as server, AnyClient(kind, server.address, clock=clock) as client:
        clock.pass_waits(client)
        assert_complete(await client.generate())
    assert sum(client.waits) > 1200


def test_long_prefills_do_not_use_up_the_time_for_outages():
    request = generation_pb2.GenerateRequest(text="hello")
    state = RequestState(request, policy=RetryPolicy(), timeout_s=None, now=0.0, random=lambda: 0.0)
    for now in (0.0, 1000.0, 2000.0):
        (started,) = FakeRouter().play(state.next_request(), Act(tokens=0))
        state.feed(started, now)
        assert state.on_failure(LOST, now + 999) < 1
    with pytest.raises(ConnectionLostError):
        state.on_failure(LOST, 3600.0)


def test_a_silent_server_ends_a_read_but_a_slow_reader_does_not():
    with closing(SkippingLoop()) as loop:
        loop.run_until_complete(read_from_a_silent_server())


async def read_from_a_silent_server():
    loop, clock = asyncio.get_running_loop(), Clock()

    async def pass_time(seconds):
        clock.now += seconds
        loop.skipped_s += CHECK_INTERVAL_S
        for _ in range(3):  # the timer fires, and the reader notices
            await asyncio.sleep(0)

    router = FakeRouter(Act(tokens=3, hang=True))
    async with Server(router) as server, AsyncClient(server.address, clock=clock) as client:
        stream = client.stream("hello")
        await anext(stream)
        await pass_time(2 * MAX_SILENCE_S)
        reading = asyncio.create_task(stream.result())
        await pass_time(0)
        await pass_time(MAX_SILENCE_S - 1)
        assert not reading.done()
        await pass_time(1)
        with pytest.raises(DeadlineExceededError, match="after 3 tokens: the server sent nothing for 630 s"):
            await reading
