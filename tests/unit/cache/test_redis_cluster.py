"""A Cluster of three masters and their replicas: one round trip to each, and one that is killed costs hits, no more."""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress

import pytest
from paceline.cache.blocks import seal, unseal
from paceline.cache.redis_store import RedisStore
from paceline.redis_client.keyspace import KEY_DIGEST_BYTES, RECORD_PREFIX
from paceline.redis_client.local_server import LocalRedisServer
from redis import Redis
from redis.crc import REDIS_CLUSTER_HASH_SLOTS, key_slot

from tests.redis_servers import reaching, serving
from tests.waiting import bounded, until

pytestmark = pytest.mark.e2e

MASTERS = 3
KILLED = 2
CLIENTS = 8
NODE_TIMEOUT_MS = 1000
BUS = 10_000  # a master talks to others on a port so much higher


async def test_a_cluster_is_asked_once_per_shard_and_outlives_a_master() -> None:
    keys = [random.Random(seed).randbytes(32) for seed in range(512)]
    async with cluster() as (servers, ports), reaching(f"redis://127.0.0.1:{ports[0]}") as shards:
        store = RedisStore(shards)
        assert len(shards._shards) == MASTERS
        for key in keys[:50]:
            assert await store.keep(key, seal(key, [b"state"]), None)
        before = shards.counts.round_trips
        assert await store.match_prefix(keys) == 50
        assert shards.counts.round_trips == before + MASTERS

        # A slot that moves costs one miss.
        moved = next(key for key in keys[50:] if share(slot(key)) == 0 and slot(key) not in map(slot, keys[:50]))
        hand_over(servers, slot(moved), 0, 1)
        assert not await store.keep(moved, seal(moved, [b"state"]), None)

        async def found_again() -> bool:
            return await store.keep(moved, seal(moved, [b"state"]), None)

        await until(found_again)

        # A master that is killed under load takes what it held, until its replica stands in for it.
        master, replica = servers[KILLED], servers[MASTERS + KILLED]
        await until(lambda: written(master) == written(replica), "the replica to have it all")
        misses = list[int]()
        load = asyncio.gather(*(ask_for_all(store, keys[:50], misses) for _ in range(CLIENTS)))
        try:
            await until(lambda: shards.counts.round_trips > 1000, "load")
            assert not misses
            await master.stop()

            async def all_back() -> bool:
                return await store.match_prefix(keys[:50]) == 50

            await until(lambda: misses, "somebody to notice")
            await until(all_back)
        finally:
            load.cancel()
        with suppress(asyncio.CancelledError):
            await load  # nobody has met with an error
        assert set(misses) == {KILLED}


async def ask_for_all(store: RedisStore, keys: list[bytes], misses: list[int]) -> None:
    """Read and write without end; told is whose records were not there."""
    while True:
        for key in keys:
            (record,) = await bounded(store.fetch([key]))
            if record is None:
                misses.append(share(slot(key)))
            else:
                assert bytes(unseal(key, record)) == b"state"
            other = os.urandom(32)
            await bounded(store.keep(other, seal(other, [b"state"]), None))


def slot(key: bytes) -> int:
    return key_slot(RECORD_PREFIX + key[:KEY_DIGEST_BYTES])


def share(number: int) -> int:
    """Which master a slot is given to at first."""
    return number * MASTERS // REDIS_CLUSTER_HASH_SLOTS


def ask(server: LocalRedisServer, *words: object) -> str:
    with closing(Redis.from_url(server.url, protocol=2, decode_responses=True)) as client:
        return str(client.execute_command(*words))


def written(server: LocalRedisServer) -> str:
    """How far into its master's writes it is."""
    return ask(server, "INFO", "replication").split("'master_repl_offset': ")[1].split(",")[0]


def hand_over(servers: list[LocalRedisServer], number: int, source: int, target: int) -> None:
    name = ask(servers[target], "CLUSTER MYID")
    for server in (servers[target], servers[source]):
        ask(server, "CLUSTER", "SETSLOT", number, "NODE", name)


@asynccontextmanager
async def cluster() -> AsyncIterator[tuple[list[LocalRedisServer], list[int]]]:
    """Its servers, first the masters, then a replica of each in the same order, and their ports."""
    settings = {
        "bind": "127.0.0.1", "cluster-enabled": "yes", "cluster-require-full-coverage": "no",
        "cluster-node-timeout": str(NODE_TIMEOUT_MS), "repl-diskless-sync-delay": "0",
    }  # fmt: skip
    options = [part for name, value in settings.items() for part in (f"--{name}", value)]
    async with AsyncExitStack() as stack:
        ports = [free_port() for _ in range(2 * MASTERS)]
        servers = [await stack.enter_async_context(serving(*options, "--port", str(port))) for port in ports]
        for number, server in enumerate(servers[:MASTERS]):
            slots = [each for each in range(REDIS_CLUSTER_HASH_SLOTS) if share(each) == number]
            ask(server, "CLUSTER", "ADDSLOTS", *slots)
            ask(server, "CLUSTER", "SET-CONFIG-EPOCH", number + 1)
        for port in ports[1:]:
            ask(servers[0], "CLUSTER", "MEET", "127.0.0.1", port)

        def agreed() -> bool:
            states = [ask(server, "CLUSTER INFO") for server in servers]
            return all("cluster_state': 'ok'" in each and "slots_ok': '16384'" in each for each in states)

        await until(agreed, "a Cluster", lambda: ask(servers[0], "CLUSTER INFO"))
        for master, replica in zip(servers, servers[MASTERS:], strict=False):
            ask(replica, "CLUSTER", "REPLICATE", ask(master, "CLUSTER MYID"))

        def linked() -> bool:
            return all("'master_link_status': 'up'" in ask(each, "INFO", "replication") for each in servers[MASTERS:])

        await until(linked, "replicas")
        yield servers, ports


def free_port() -> int:
    """One whose bus port is free too."""
    while True:
        with socket.socket() as one, socket.socket() as other, suppress(OSError, OverflowError):
            one.bind(("127.0.0.1", 0))
            port = int(one.getsockname()[1])
            other.bind(("127.0.0.1", port + BUS))
            return port
