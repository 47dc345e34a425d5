"""A port that speaks another protocol fails at once, while a server that is down is waited for."""

import asyncio

import grpc
import pytest
from paceline_client import AsyncClient, RetryPolicy, UnavailableError

from bench.lib.ports import free_port
from tests.support.waiting import PATIENCE_S, bounded, until
from tests.unit.client.test_client_error_messages import nobody, web
from tests.unit.client.test_client_scripted import Act, AnyClient, FakeRouter, Server, assert_complete

both_clients = pytest.mark.parametrize("kind", ["sync", "async"])
FEW_RETRIES = RetryPolicy(max_total_retries=5)


@both_clients
@pytest.mark.parametrize("method", ["generate", "models"])
async def test_an_http_port_is_not_retried(kind, method):
    with web() as address:
        async with AnyClient(kind, address, retry=FEW_RETRIES) as client:
            with pytest.raises(UnavailableError, match=f"^{address} speaks HTTP"):
                await getattr(client, method)()
    assert client.waits == []


@both_clients
async def test_tls_to_a_plaintext_port_is_not_retried(kind):
    async with (
        Server(FakeRouter()) as server,
        AnyClient(kind, server.address, retry=FEW_RETRIES, credentials=grpc.ssl_channel_credentials()) as client,
    ):
        with pytest.raises(UnavailableError, match="does not use TLS"):
            await client.generate()
    assert client.waits == []


@both_clients
async def test_each_wrong_port_is_tried_once(kind):
    with web() as first, web() as second:
        async with AnyClient(kind, [first, second], retry=FEW_RETRIES) as client:
            with pytest.raises(UnavailableError, match=f"{first} speaks HTTP.*{second} speaks HTTP"):
                await client.generate()
    assert len(client.waits) == 1


@both_clients
async def test_a_wrong_port_beside_a_failing_router_is_skipped(kind, caplog):
    router = FakeRouter(Act(start=False), Act(tokens=4))
    with web() as wrong:
        async with Server(router) as server, AnyClient(kind, [wrong, server.address]) as client:
            assert_complete(await client.generate())
    assert "retrying" not in caplog.text


@both_clients
async def test_a_closed_port_is_retried_with_one_warning(kind, caplog):
    with nobody() as address:
        async with AnyClient(kind, address, retry=FEW_RETRIES) as client:
            for _ in range(2):
                with pytest.raises(UnavailableError, match="after 5 retries"):
                    await client.generate()
    assert caplog.text.count(f"connection refused by {address}; retrying") == 1


async def test_a_request_outlasts_a_late_start_and_a_restart(caplog):
    port = free_port()
    async with AsyncClient(f"127.0.0.1:{port}", retry=RetryPolicy(start_budget_s=PATIENCE_S)) as client:
        stream = client.stream("hello")
        result = asyncio.create_task(stream.result())
        await until(lambda: "connection refused" in caplog.text)
        async with Server(FakeRouter(Act(tokens=4, hang=True)), port):
            await until(lambda: stream.received.tokens)
        async with Server(FakeRouter(), port):
            assert_complete(await bounded(result))
    assert stream.resumes == 1
