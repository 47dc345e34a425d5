"""The Redis tier on a real server: every failure is only a miss."""

import asyncio
import os
import random
import signal
import time

import psutil
import pytest
from paceline.cache.prefixes.blocks import CorruptRecordError
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.redis_store import RedisBlockStore, RedisIndex
from paceline.cache.prefixes.store import RecordLocation
from paceline.common.redis_client.client import RedisClient
from paceline.common.redis_client.keyspace import LOCATION_PREFIX, RECORD_PREFIX, Keyspace

from tests.support.redis_servers import redis_client, redis_server, run_command
from tests.support.waiting import bounded, doubling_deadlines, until
from tests.unit.cache.prefixes.store_kit import fetch, put
from tests.unit.cache.prefixes.test_cache_tiers import DictStore

pytestmark = pytest.mark.e2e

KEYS = [bytes([number]) * 31 + b"{" for number in range(8)]
LOCATIONS = {key: RecordLocation(7, 1, 4096 * number, 100) for number, key in enumerate(KEYS)}
BUDGET_S = 0.05


async def pid(client: RedisClient) -> int:
    info = await run_command(client, "INFO", "server")
    return int(info["process_id"])


async def keys_of(client: RedisClient, prefix: bytes) -> list[str]:
    found = await run_command(client, "KEYS", f"{prefix.decode()}*")
    assert isinstance(found, list)
    return [bytes(value).decode() for value in found if isinstance(value, bytes)]


async def test_a_long_prefix_ends_at_its_first_missing_block() -> None:
    keys = [bytes([number]) * 32 for number in range(100)]
    async with redis_server() as server, redis_client(server.url) as client:
        store = RedisBlockStore(client)
        assert sum(await store.contains(keys)) == 0
        for key in keys:
            assert await put(store, key, b"")
        assert sum(await store.contains(keys)) == 100
        for missing in (99, 96, 70, 64, 63, 32, 31, 1, 0):  # later blocks remain after each hole
            await store.delete([keys[missing]])
            before = client.counts.round_trips
            assert (await store.contains(keys)).index(False) == missing
            assert client.counts.round_trips - before <= 2


async def test_the_store_matches_a_dictionary() -> None:
    rng = random.Random(1)
    sizes = (0, 10, 100_000, 1_500_000)
    async with redis_server() as server, redis_client(server.url) as client:
        store, reference = RedisBlockStore(client), DictStore()
        for _ in range(150):
            chosen = rng.choices(KEYS, k=rng.randrange(4))
            match rng.randrange(4):
                case 0:
                    new = [Record.of(key, rng.randbytes(rng.choice(sizes))) for key in chosen]
                    assert await store.put(new) == await reference.put(new)
                case 1:
                    await store.delete(chosen)
                    await reference.delete(chosen)
                case 2:
                    assert await store.contains(chosen) == await reference.contains(chosen)
                case 3:
                    ours = [Record(key, size) for key in chosen for size in sizes]
                    expected = [Record(key, size) for key in chosen for size in sizes]
                    assert await store.fetch(ours) == await reference.fetch(expected)
                    assert [bytes(record.data) for record in ours] == [bytes(record.data) for record in expected]
        assert client.counts.failed == client.counts.refused == client.counts.skipped == 0


async def test_locations_are_found_without_records_and_are_small() -> None:
    async with redis_server() as server, redis_client(server.url) as client:
        index = RedisIndex(client)
        await index.publish(LOCATIONS)
        await index.retract(KEYS[:1])
        assert await index.find([*KEYS, b"?" * 32]) == [None, *(LOCATIONS[key] for key in KEYS[1:]), None]
        assert sum(await RedisBlockStore(client).contains(KEYS)) == 0
        (name,) = await keys_of(client, LOCATION_PREFIX + KEYS[1][:8])
        result = await run_command(client, "MEMORY", "USAGE", name)
        assert isinstance(result, int)
        assert result <= 128


async def test_a_prefix_of_512_blocks_is_looked_up_in_two_round_trips_and_located_in_one() -> None:
    keys = [random.Random(seed).randbytes(32) for seed in range(512)]
    async with redis_server() as server, redis_client(server.url) as client:
        store, index = RedisBlockStore(client), RedisIndex(client)
        for key in (*keys[:3], keys[4]):
            await put(store, key)
        await index.publish({key: RecordLocation(1, 2, 3, 4) for key in keys[:300]})
        before = client.counts.round_trips
        assert await store.contains(keys) == [True] * 3 + [False, True] + [False] * 507
        assert client.counts.round_trips == before + 2
        assert sum(entry is not None for entry in await index.find(keys)) == 300
        assert client.counts.round_trips == before + 3


async def test_entries_expire_after_their_ttl() -> None:
    async with redis_server() as server, redis_client(server.url) as client:
        store = RedisBlockStore(client, ttl_s=0.001)
        assert await put(store, KEYS[0])

        async def gone() -> bool:
            return sum(await store.contains(KEYS[:1])) == 0

        await until(gone)


async def test_corrupt_records_are_returned_and_fail_verification() -> None:
    intact = bytes(Record.of(KEYS[0], b"state").data)
    async with redis_server() as server, redis_client(server.url) as client:
        store = RedisBlockStore(client)
        assert await put(store, KEYS[1], b"other")
        for damaged in (intact.replace(b"state", b"stale"), intact[:-1], intact + b"?", b"", bytes(11_000_000)):
            await Keyspace(client, RECORD_PREFIX).put({KEYS[0]: (damaged,)})
            first, second = (Record(key, len(b"state")) for key in KEYS[:2])
            first.data[:] = intact  # as when the arena reuses its memory
            assert await store.fetch([first, second]) == [True, True]
            with pytest.raises(CorruptRecordError):
                first.verify()
            second.verify()
        assert client.counts.failed == 0


@pytest.mark.parametrize("payload_bytes", [0, 35, 36, 999_935, 999_936, 9_999_935, 9_999_936])
async def test_values_whose_lengths_have_any_number_of_digits_round_trip(payload_bytes: int) -> None:
    payloads = [random.Random(seed).randbytes(payload_bytes) for seed in range(2)]
    async with redis_server() as server, redis_client(server.url) as client:
        store = RedisBlockStore(client)
        assert await store.put([Record.of(KEYS[0], payloads[0]), Record.of(KEYS[2], payloads[1])]) == [True, True]
        assert await fetch(store, KEYS[:4], payload_bytes) == [payloads[0], None, payloads[1], None]


async def test_a_server_that_is_flushed_or_closes_connections_costs_only_what_it_held() -> None:
    async with redis_server() as server, redis_client(server.url) as client, redis_client(server.url) as others:
        store = RedisBlockStore(client)
        await put(store, KEYS[0])
        await run_command(others, "FLUSHALL")
        await run_command(others, "CLIENT", "KILL", "TYPE", "normal")
        assert await fetch(store, KEYS[:1]) == [None]
        assert await put(store, KEYS[0])
        assert sum(await store.contains(KEYS)) == 1
        assert client.counts.failed == 0


async def test_a_full_server_evicts() -> None:
    async with redis_server(max_bytes=16 << 20) as server, redis_client(server.url) as client:
        store = RedisBlockStore(client)
        keys = [random.Random(seed).randbytes(32) for seed in range(40)]
        for key in keys:
            assert await put(store, key, os.urandom(1 << 20))
        found = await fetch(store, keys, 1 << 20)
        assert 0 < sum(value is not None for value in found) < 20


async def test_a_full_server_without_eviction_rejects_writes() -> None:
    full = redis_server("--maxmemory-policy", "noeviction", max_bytes=8 << 20)
    async with full as server, redis_client(server.url) as client:
        store = RedisBlockStore(client)
        stored = [await put(store, key, os.urandom(2 << 20)) for key in KEYS]
        assert stored[0]
        assert not stored[-1]
        assert client.counts.refused > 0
        assert client.counts.failed == 0


async def test_a_paused_server_is_skipped_until_it_resumes() -> None:
    async with (
        redis_server() as server,
        redis_client(server.url) as patient,
        redis_client(server.url, budget_s=BUDGET_S) as client,
    ):
        store = RedisBlockStore(client)
        assert await put(RedisBlockStore(patient), KEYS[0])
        process = psutil.Process(await pid(patient))
        process.suspend()
        try:
            assert await bounded(fetch(store, KEYS[:1])) == [None]
            round_trips = client.counts.round_trips
            assert not await bounded(put(store, KEYS[1], os.urandom(4 << 20)))
            assert sum(await bounded(store.contains(KEYS))) == 0
            assert client.counts.round_trips == round_trips
        finally:
            process.resume()

        async def back() -> bool:
            return sum(await store.contains(KEYS)) == 1

        await until(back)


async def test_a_killed_server_is_a_miss() -> None:
    async with redis_server() as server, redis_client(server.url) as client:
        store, index = RedisBlockStore(client), RedisIndex(client)
        assert await put(store, KEYS[0])
        os.kill(await pid(client), signal.SIGKILL)
        assert await bounded(fetch(store, KEYS)) == [None] * len(KEYS)
        assert not await put(store, KEYS[0])
        assert await index.find(KEYS) == [None] * len(KEYS)
        await index.publish(LOCATIONS)
        await store.delete(KEYS)


async def test_a_write_that_failed_leaves_nothing_to_find() -> None:
    """LMCache #4991: a record stayed visible after a failed write and was read as if it were complete."""
    keys = KEYS[:3]
    async with redis_server() as server, redis_client(server.url) as patient:
        for budget_s in doubling_deadlines():
            async with redis_client(server.url, budget_s=budget_s / 1000) as impatient:
                stored = [await put(RedisBlockStore(impatient), key, os.urandom(4 << 20)) for key in keys]
            found = await fetch(RedisBlockStore(patient), keys, 4 << 20)  # a late write is still complete
            for result, value in zip(stored, found, strict=True):
                assert value is not None or not result
            if any(stored):
                return


async def test_close_waits_for_running_writes() -> None:
    async with redis_server() as server, redis_client(server.url) as client:
        store = RedisBlockStore(client)
        writes = asyncio.gather(*(put(store, key, os.urandom(1 << 20)) for key in KEYS))
        await asyncio.sleep(0)
        await store.close()
        assert len(await writes) == len(KEYS)
        assert await fetch(store, KEYS) == [None] * len(KEYS)
        assert not await put(store, KEYS[0])


async def test_a_stalled_lookup_marks_the_server_down_and_its_late_reply_is_discarded() -> None:
    async with redis_server() as server, redis_client(server.url) as patient:
        await RedisIndex(patient).publish(LOCATIONS)
        process = psutil.Process(await pid(patient))
        async with redis_client(server.url, budget_s=0.5) as client:
            index = RedisIndex(client)
            process.suspend()
            try:
                assert await bounded(index.find(KEYS[:1])) == [None]
                assert "no response from" in client.state().trouble
            finally:
                process.resume()

            async def found() -> bool:
                (location,) = await index.find(KEYS[1:2])
                assert location in {None, LOCATIONS[KEYS[1]]}
                return location is not None

            await until(found)


async def test_a_blocked_event_loop_does_not_mark_the_server_down() -> None:
    async with redis_server() as server, redis_client(server.url, budget_s=BUDGET_S) as client:
        lookup = asyncio.create_task(RedisIndex(client).find(KEYS))
        while not client.counts.round_trips:  # noqa: ASYNC110
            await asyncio.sleep(0)
        time.sleep(4 * BUDGET_S)  # noqa: ASYNC251
        await lookup
        assert not client.state().trouble


async def test_close_waits_for_running_lookups() -> None:
    async with redis_server() as server, redis_client(server.url) as client:
        lookups = asyncio.gather(*(RedisIndex(client).find(KEYS) for _ in range(200)))
        await until(lambda: client.counts.round_trips)
        await client.close()
        assert len(await lookups) == 200
        assert client.counts.failed == 0
