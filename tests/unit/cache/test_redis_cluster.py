"""A real Cluster of three masters with replicas: one round trip per shard, and failures cost only cache hits."""

from __future__ import annotations

import asyncio
import os
import random
import socket
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress

import psutil
import pytest
from paceline.cache.blocks import seal, unseal
from paceline.cache.redis_store import RedisStore
from paceline.redis_client.keyspace import KEY_DIGEST_BYTES, RECORD_PREFIX, Keyspace
from paceline.redis_client.local_server import LocalRedisServer
from paceline.redis_client.shared_hash import RedisHash
from paceline.registry.heartbeats import HeartbeatRegistry
from paceline.runtime.trust import OPEN
from paceline.types.workers import Member, Side
from redis import Redis
from redis.crc import REDIS_CLUSTER_HASH_SLOTS, key_slot

from tests.redis_servers import redis_client, redis_server
from tests.waiting import FOREVER_S, bounded, until

pytestmark = pytest.mark.e2e

MASTERS = 3
KILLED = 2
CLIENTS = 8
NODE_TIMEOUT_MS = 1000
BUS_PORT_OFFSET = 10_000  # the Cluster bus port is this much higher than the client port


async def test_lookups_take_one_round_trip_per_shard_and_survive_failover() -> None:
    keys = [random.Random(seed).randbytes(32) for seed in range(512)]
    async with cluster() as (servers, ports), redis_client(f"redis://127.0.0.1:{ports[0]}") as client:
        store = RedisStore(client)
        assert len(client._shards) == MASTERS
        for key in keys[:50]:
            assert await store.put(key, seal(key, [b"state"]), None)
        before = client.counts.round_trips
        assert await store.match_prefix(keys) == 50
        assert client.counts.round_trips == before + MASTERS

        # A moved slot costs a bulk transfer one miss.
        moved = next(
            key for key in keys[50:] if initial_master(slot(key)) == 0 and slot(key) not in map(slot, keys[:50])
        )
        move_slot(servers, slot(moved), 0, 1)
        assert not await store.put(moved, seal(moved, [b"state"]), None)

        async def found_again() -> bool:
            return await store.put(moved, seal(moved, [b"state"]), None)

        await until(found_again)

        # A master killed under load causes misses until its replica takes over.
        master, replica = servers[KILLED], servers[MASTERS + KILLED]
        await until(lambda: replication_offset(master) == replication_offset(replica), "the replica to catch up")
        misses = list[int]()
        load = asyncio.gather(*(generate_load(store, keys[:50], misses) for _ in range(CLIENTS)))
        try:
            await until(lambda: client.counts.round_trips > 1000, "load")
            assert not misses
            await master.stop()

            async def all_back() -> bool:
                return await store.match_prefix(keys[:50]) == 50

            await until(lambda: misses, "a miss")
            await until(all_back)
        finally:
            load.cancel()
        with suppress(asyncio.CancelledError):
            await load  # raises if any client failed
        assert set(misses) == {KILLED}


async def test_small_commands_follow_redirects_and_survive_a_stalled_seed() -> None:
    keys = [random.Random(seed).randbytes(32) for seed in range(64)]
    values = {key: (key,) for key in keys}
    async with cluster() as (servers, ports):
        url = f"redis://127.0.0.1:{ports[0]}"
        table = RedisHash(servers[1].url, b"table")  # a Unix socket can be the seed too
        table.put(b"field", b"value")
        assert table.entries() == {b"field": b"value"}

        async with redis_client(url) as client:
            registry, member = HeartbeatRegistry(client, "a", OPEN), Member(Side.DRAFT, "pod:7")
            await registry.put(member, {}, FOREVER_S)
            assert await registry.read() == {member}

            moved, migrating, *_ = (key for key in keys if initial_master(slot(key)) == 0)
            move_slot(servers, slot(moved), 0, 1)
            send(servers[1], "CLUSTER", "SETSLOT", slot(migrating), "IMPORTING", send(servers[0], "CLUSTER MYID"))
            send(servers[0], "CLUSTER", "SETSLOT", slot(migrating), "MIGRATING", send(servers[1], "CLUSTER MYID"))
            assert await Keyspace(client, RECORD_PREFIX).put(values)
            assert await Keyspace(client, RECORD_PREFIX).find(keys) == keys
            assert client.counts.failed == client.counts.refused == 0

        await until(
            lambda: replication_offset(servers[0]) == replication_offset(servers[MASTERS]), "the replica to catch up"
        )
        keys = [key for key in keys if key not in {moved, migrating}]
        async with redis_client(url, budget_s=0.5) as client:
            keyspace = Keyspace(client, RECORD_PREFIX)
            seed = psutil.Process(int(send(servers[0], "INFO").split("'process_id': ")[1].split(",")[0]))
            seed.suspend()
            try:
                assert await bounded(keyspace.find(keys)) == [
                    key if initial_master(slot(key)) else None for key in keys
                ]

                async def failed_over() -> bool:
                    return await keyspace.find(keys) == keys

                await until(failed_over)
            finally:
                seed.resume()


async def generate_load(store: RedisStore, keys: list[bytes], misses: list[int]) -> None:
    """Read and write until cancelled, recording the master of each miss."""
    while True:
        for key in keys:
            (record,) = await bounded(store.fetch([key]))
            if record is None:
                misses.append(initial_master(slot(key)))
            else:
                assert bytes(unseal(key, record)) == b"state"
            other = os.urandom(32)
            await bounded(store.put(other, seal(other, [b"state"]), None))


def slot(key: bytes) -> int:
    return key_slot(RECORD_PREFIX + key[:KEY_DIGEST_BYTES])


def initial_master(number: int) -> int:
    """Return the index of the master that initially owns a slot."""
    return number * MASTERS // REDIS_CLUSTER_HASH_SLOTS


def send(server: LocalRedisServer, *words: object) -> str:
    with closing(Redis.from_url(server.url, protocol=2, decode_responses=True)) as client:
        return str(client.execute_command(*words))


def replication_offset(server: LocalRedisServer) -> str:
    """Return the server's replication offset."""
    return send(server, "INFO", "replication").split("'master_repl_offset': ")[1].split(",")[0]


def move_slot(servers: list[LocalRedisServer], number: int, source: int, target: int) -> None:
    name = send(servers[target], "CLUSTER MYID")
    for server in (servers[target], servers[source]):
        send(server, "CLUSTER", "SETSLOT", number, "NODE", name)


@asynccontextmanager
async def cluster() -> AsyncIterator[tuple[list[LocalRedisServer], list[int]]]:
    """Yield the servers (the masters, then their replicas in the same order) and their ports."""
    settings = {
        "bind": "127.0.0.1", "cluster-enabled": "yes", "cluster-require-full-coverage": "no",
        "cluster-node-timeout": str(NODE_TIMEOUT_MS), "repl-diskless-sync-delay": "0",
    }  # fmt: skip
    options = [part for name, value in settings.items() for part in (f"--{name}", value)]
    async with AsyncExitStack() as stack:
        ports = [free_port() for _ in range(2 * MASTERS)]
        servers = [await stack.enter_async_context(redis_server(*options, "--port", str(port))) for port in ports]
        for number, server in enumerate(servers[:MASTERS]):
            slots = [item for item in range(REDIS_CLUSTER_HASH_SLOTS) if initial_master(item) == number]
            send(server, "CLUSTER", "ADDSLOTS", *slots)
            send(server, "CLUSTER", "SET-CONFIG-EPOCH", number + 1)
        for port in ports[1:]:
            send(servers[0], "CLUSTER", "MEET", "127.0.0.1", port)

        def agreed() -> bool:
            states = [send(server, "CLUSTER INFO") for server in servers]
            return all("cluster_state': 'ok'" in item and "slots_ok': '16384'" in item for item in states)

        await until(agreed, "a Cluster", lambda: send(servers[0], "CLUSTER INFO"))
        for master, replica in zip(servers, servers[MASTERS:], strict=False):
            send(replica, "CLUSTER", "REPLICATE", send(master, "CLUSTER MYID"))

        def linked() -> bool:
            return all("'master_link_status': 'up'" in send(item, "INFO", "replication") for item in servers[MASTERS:])

        await until(linked, "replicas")
        yield servers, ports


def free_port() -> int:
    """Return a free port whose bus port is free too."""
    while True:
        with socket.socket() as one, socket.socket() as other, suppress(OSError, OverflowError):
            one.bind(("127.0.0.1", 0))
            port = int(one.getsockname()[1])
            other.bind(("127.0.0.1", port + BUS_PORT_OFFSET))
            return port
