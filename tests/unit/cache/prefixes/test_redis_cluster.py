"""A real Cluster of three masters with replicas: one round trip per shard, and failures cost only cache hits."""

import asyncio
import os
import random
from contextlib import suppress

import pytest
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.redis_store import RedisBlockStore
from paceline.common.redis_client.keyspace import KEY_DIGEST_BYTES, RECORD_PREFIX, Keyspace
from paceline.common.redis_client.shared_hash import RedisHash
from paceline.common.runtime.rpc.trust import OPEN
from paceline.common.types.workers import Member, Side
from paceline.discovery.heartbeats import HeartbeatRegistry
from redis.crc import key_slot

from bench.lib.redis_shards import NUM_SHARDS, initial_shard
from tests.support.redis_deployments import Fault, Node, cluster, free_endpoints
from tests.support.redis_servers import redis_client
from tests.support.waiting import FOREVER_S, bounded, until
from tests.unit.cache.prefixes.store_kit import fetch, put

pytestmark = pytest.mark.e2e

KILLED = 2
CLIENTS = 8
USER_WITHOUT_INFO = ("--user", "app", "on", ">data", "~*", "+@all", "-info")


async def test_lookups_take_one_round_trip_per_shard_and_survive_failover() -> None:
    keys = [random.Random(seed).randbytes(32) for seed in range(512)]
    async with (
        cluster(free_endpoints(2 * NUM_SHARDS), *USER_WITHOUT_INFO) as servers,
        redis_client(f"redis://app:data@127.0.0.1:{servers[0].port}") as client,
    ):
        store = RedisBlockStore(client)
        assert len(client._shards) == NUM_SHARDS
        assert await store.put([Record.of(key, b"state") for key in keys[:50]]) == [True] * 50
        before = client.counts.round_trips
        assert sum(await store.contains(keys)) == 50
        assert client.counts.round_trips == before + NUM_SHARDS

        # A batch spans the shards, and keeps its order.
        before = client.counts.round_trips
        assert await store.put([Record.of(key, key) for key in keys[-20::2]]) == [True] * 10
        assert await fetch(store, keys[-20:], 32) == [value for key in keys[-20::2] for value in (key, None)]
        assert client.counts.round_trips == before + 2 * NUM_SHARDS

        # A moved slot costs a bulk transfer one miss, and spares the rest of its batch.
        moved = next(
            key for key in keys[50:] if initial_shard(slot(key)) == 0 and slot(key) not in map(slot, keys[:50])
        )
        move_slot(servers, slot(moved), 0, 1)
        batch = [Record.of(key, b"state") for key in (*keys[:10], moved, *keys[10:20])]
        assert await store.put(batch) == [True] * 10 + [False] + [True] * 10

        async def found_again() -> bool:
            return await put(store, moved)

        await until(found_again)

        # A master killed under load causes misses until its replica takes over.
        master, replica = servers[KILLED], servers[NUM_SHARDS + KILLED]
        await until(lambda: replication_offset(master) == replication_offset(replica), "the replica to catch up")
        misses = list[int]()
        load = asyncio.gather(*(generate_load(store, keys[:50], misses) for _ in range(CLIENTS)))
        try:
            await until(lambda: client.counts.round_trips > 1000, "load")
            assert not misses
            await master.fail(Fault.KILLED)

            async def all_back() -> bool:
                return sum(await store.contains(keys[:50])) == 50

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
    async with cluster(free_endpoints(2 * NUM_SHARDS)) as servers:
        url = f"redis://127.0.0.1:{servers[0].port}"
        table = RedisHash(servers[1].server.url, b"table")  # a Unix socket can be the seed too
        table.put(b"field", b"value")
        assert table.entries() == {b"field": b"value"}

        async with redis_client(url) as client:
            registry, member = HeartbeatRegistry(client, "a", OPEN), Member(Side.DRAFT, "pod:7")
            await registry.put(member, {}, FOREVER_S)
            assert await registry.read() == {member}

            moved, migrating, *_ = (key for key in keys if initial_shard(slot(key)) == 0)
            move_slot(servers, slot(moved), 0, 1)
            servers[1].send("CLUSTER", "SETSLOT", slot(migrating), "IMPORTING", servers[0].send("CLUSTER MYID"))
            servers[0].send("CLUSTER", "SETSLOT", slot(migrating), "MIGRATING", servers[1].send("CLUSTER MYID"))
            assert await Keyspace(client, RECORD_PREFIX).put(values)
            assert await Keyspace(client, RECORD_PREFIX).find(keys) == keys
            assert client.counts.failed == client.counts.refused == 0

        await until(
            lambda: replication_offset(servers[0]) == replication_offset(servers[NUM_SHARDS]), "the replica to catch up"
        )
        keys = [key for key in keys if key not in {moved, migrating}]
        async with redis_client(url, budget_s=0.5) as client:
            keyspace = Keyspace(client, RECORD_PREFIX)
            await servers[0].fail(Fault.FROZEN)
            try:
                assert await bounded(keyspace.find(keys)) == [key if initial_shard(slot(key)) else None for key in keys]

                async def failed_over() -> bool:
                    return await keyspace.find(keys) == keys

                await until(failed_over)
                await until(lambda: not client.state().trouble)
            finally:
                await servers[0].revive()


async def generate_load(store: RedisBlockStore, keys: list[bytes], misses: list[int]) -> None:
    """Read and write until cancelled, recording the master of each miss."""
    while True:
        for key in keys:
            (payload,) = await bounded(fetch(store, [key]))
            if payload is None:
                misses.append(initial_shard(slot(key)))
            else:
                assert payload == b"state"
            other = os.urandom(32)
            await bounded(put(store, other))


def slot(key: bytes) -> int:
    return key_slot(RECORD_PREFIX + key[:KEY_DIGEST_BYTES])


def replication_offset(node: Node) -> int:
    return node.send("INFO")["master_repl_offset"]


def move_slot(servers: list[Node], number: int, source: int, target: int) -> None:
    name = servers[target].send("CLUSTER MYID")
    for server in (servers[target], servers[source]):
        server.send("CLUSTER", "SETSLOT", number, "NODE", name)
