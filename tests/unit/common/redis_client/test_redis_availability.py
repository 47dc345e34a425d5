"""A client reports an outage of real servers, even while it is idle."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from paceline.common.redis_client.availability import unavailable_by_use
from paceline.common.redis_client.client import RedisClient

from tests.support.redis_deployments import Fault, cluster, free_endpoints, nodes_at
from tests.support.redis_servers import redis_server
from tests.support.waiting import PATIENCE_S, until

USE = "test"


@asynccontextmanager
async def new_client(url: str, **options: float) -> AsyncIterator[RedisClient]:
    client = RedisClient(url, purpose=USE, **options)
    try:
        yield client
    finally:
        await client.close()


def is_unavailable() -> bool:
    return unavailable_by_use()[USE]


@pytest.mark.parametrize("is_cluster", [False, True])
async def test_an_idle_client_notices_a_frozen_server_and_its_return(is_cluster: bool) -> None:
    no_failover = "--cluster-replica-no-failover", "yes"
    async with (
        cluster(free_endpoints(6), *no_failover) if is_cluster else nodes_at(free_endpoints(1)) as nodes,
        new_client(f"redis://{nodes[0].host}:{nodes[0].port}") as client,
    ):
        await until(client.start, "a connection")
        await nodes[0].fail(Fault.FROZEN)
        await until(is_unavailable, "the outage to show")
        await nodes[0].revive()
        await until(lambda: not is_unavailable(), "the outage to end")


async def test_a_full_server_is_unavailable() -> None:
    async with (
        redis_server("--maxmemory", "1", "--maxmemory-policy", "noeviction") as server,
        new_client(server.url, budget_s=PATIENCE_S) as client,
    ):
        await until(client.start, "a connection")
        assert not is_unavailable()
        await client.execute([("SET", "key", "value")])
        assert is_unavailable()


async def test_a_client_counts_from_its_first_attempt_until_it_is_closed(tmp_path) -> None:
    async with new_client(f"unix://{tmp_path}/absent") as client:
        assert not is_unavailable()
        await client.start()
        assert is_unavailable()
    assert not is_unavailable()


async def test_an_unusable_url_is_an_outage() -> None:
    async with new_client("not a URL"):
        assert is_unavailable()
