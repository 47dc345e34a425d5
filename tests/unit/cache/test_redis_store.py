"""The Redis tier on a real server: every failure is only a miss."""

from __future__ import annotations

import asyncio
import os
import random
import signal
from collections.abc import Sequence

import psutil
import pytest
from paceline.cache.blocks import Buffer, CorruptRecordError, Record, seal, unseal
from paceline.cache.redis_store import RedisIndex, RedisStore
from paceline.cache.store import RecordLocation
from paceline.redis_client.client import RedisClient
from paceline.redis_client.keyspace import LOCATION_PREFIX

from tests.redis_servers import reaching, serving, tell
from tests.waiting import bounded, longer_and_longer, until

pytestmark = pytest.mark.e2e

KEYS = [bytes([number]) * 31 + b"{" for number in range(8)]
PLACES = {key: RecordLocation(7, 1, 4096 * number, 100) for number, key in enumerate(KEYS)}
BUDGET_S = 0.05


class Reference:
    """What a store does, in a dictionary."""

    def __init__(self) -> None:
        self.records: dict[bytes, bytes] = {}

    async def match_prefix(self, keys: Sequence[bytes]) -> int:
        return next((place for place, key in enumerate(keys) if key not in self.records), len(keys))

    async def fetch(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        return [self.records.get(key) for key in keys]

    async def keep(self, key: bytes, record: Record, parent: bytes | None) -> bool:
        self.records[key] = b"".join(record)
        return True

    async def drop(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            self.records.pop(key, None)


def record(key: bytes, size: int = 1000) -> Record:
    return seal(key, [os.urandom(size), memoryview(b"and more")])


async def pid(shards: RedisClient) -> int:
    info = await tell(shards, "INFO", "server")
    assert isinstance(info, bytes)
    return int(dict(line.split(b":", 1) for line in info.splitlines() if b":" in line)[b"process_id"])


async def keys_of(shards: RedisClient, prefix: bytes) -> list[str]:
    found = await tell(shards, "KEYS", f"{prefix.decode()}*")
    assert isinstance(found, list)
    return [bytes(each).decode() for each in found if isinstance(each, bytes)]


async def test_it_does_what_a_dictionary_does() -> None:
    rng = random.Random(1)
    async with serving() as server, reaching(server.url) as shards:
        store, reference = RedisStore(shards), Reference()
        for _ in range(150):
            some = rng.choices(KEYS, k=rng.randrange(4))
            match rng.randrange(4):
                case 0:
                    for key in some:
                        new = record(key, rng.choice((0, 10, 100_000, 1_500_000)))
                        assert await store.keep(key, new, None) == await reference.keep(key, new, None)
                case 1:
                    await store.drop(some)
                    await reference.drop(some)
                case 2:
                    assert await store.match_prefix(some) == await reference.match_prefix(some)
                case 3:
                    assert await store.fetch(some) == await reference.fetch(some)
        assert shards.counts.failed == shards.counts.refused == shards.counts.skipped == 0


async def test_locations_are_found_without_records_and_are_small() -> None:
    async with serving() as server, reaching(server.url) as shards:
        index = RedisIndex(shards)
        await index.note(PLACES)
        await index.forget(KEYS[:1])
        assert await index.find([*KEYS, b"?" * 32]) == [None, *(PLACES[key] for key in KEYS[1:]), None]
        assert await RedisStore(shards).match_prefix(KEYS) == 0
        (name,) = await keys_of(shards, LOCATION_PREFIX + KEYS[1][:8])
        taken = await tell(shards, "MEMORY", "USAGE", name)
        assert isinstance(taken, int)
        assert taken <= 128


async def test_a_prefix_of_512_blocks_is_looked_up_in_one_round_trip() -> None:
    keys = [random.Random(seed).randbytes(32) for seed in range(512)]
    async with serving() as server, reaching(server.url) as shards:
        store, index = RedisStore(shards), RedisIndex(shards)
        for key in (*keys[:3], keys[4]):
            await store.keep(key, record(key), None)
        await index.note({key: RecordLocation(1, 2, 3, 4) for key in keys[:300]})
        before = shards.counts.round_trips
        assert await store.match_prefix(keys) == 3
        assert shards.counts.round_trips == before + 1
        assert sum(place is not None for place in await index.find(keys)) == 300
        assert shards.counts.round_trips == before + 2


async def test_entries_expire_after_their_ttl() -> None:
    async with serving() as server, reaching(server.url) as shards:
        store = RedisStore(shards, ttl_s=0.001)
        assert await store.keep(KEYS[0], record(KEYS[0]), None)

        async def gone() -> bool:
            return await store.match_prefix(KEYS[:1]) == 0

        await until(gone)


async def test_corrupt_records_are_returned_and_fail_unsealing() -> None:
    async with serving() as server, reaching(server.url) as shards:
        store = RedisStore(shards)
        for key in KEYS[:2]:
            await store.keep(key, record(key), None)
            (whole,) = await store.fetch([key])
            assert whole is not None
            damaged = whole[:-5] if key == KEYS[0] else bytes(whole[:500]) + b"?" + bytes(whole[501:])
            await store.keep(key, (damaged,), None)
            (found,) = await store.fetch([key])
            assert found is not None
            with pytest.raises(CorruptRecordError):
                unseal(key, found)


async def test_a_server_that_is_flushed_or_closes_connections_costs_only_what_it_held() -> None:
    async with serving() as server, reaching(server.url) as shards, reaching(server.url) as others:
        store = RedisStore(shards)
        await store.keep(KEYS[0], record(KEYS[0]), None)
        await tell(others, "FLUSHALL")
        await tell(others, "CLIENT", "KILL", "TYPE", "normal")
        assert await store.fetch(KEYS[:1]) == [None]
        assert await store.keep(KEYS[0], record(KEYS[0]), None)
        assert await store.match_prefix(KEYS) == 1
        assert shards.counts.failed == 0


async def test_a_full_server_makes_room() -> None:
    async with serving(max_bytes=16 << 20) as server, reaching(server.url) as shards:
        store = RedisStore(shards)
        keys = [random.Random(seed).randbytes(32) for seed in range(40)]
        for key in keys:
            assert await store.keep(key, record(key, 1 << 20), None)
        found = await store.fetch(keys)
        assert 0 < sum(each is not None for each in found) < 20
        for key, each in zip(keys, found, strict=True):
            assert each is None or len(unseal(key, each)) > 1 << 20


async def test_a_full_server_that_may_not_make_room_refuses() -> None:
    full = serving("--maxmemory-policy", "noeviction", max_bytes=8 << 20)
    async with full as server, reaching(server.url) as shards:
        store = RedisStore(shards)
        kept = [await store.keep(key, record(key, 2 << 20), None) for key in KEYS]
        assert kept[0]
        assert not kept[-1]
        assert shards.counts.refused > 0
        assert shards.counts.failed == 0


async def test_a_paused_server_is_left_alone_until_it_goes_on() -> None:
    async with serving() as server, reaching(server.url) as patient, reaching(server.url, budget_s=BUDGET_S) as shards:
        store = RedisStore(shards)
        assert await RedisStore(patient).keep(KEYS[0], record(KEYS[0]), None)
        process = psutil.Process(await pid(patient))
        process.suspend()
        try:
            assert await bounded(store.fetch(KEYS[:1])) == [None]
            asked = shards.counts.round_trips
            assert not await bounded(store.keep(KEYS[1], record(KEYS[1], 4 << 20), None))
            assert await bounded(store.match_prefix(KEYS)) == 0
            assert shards.counts.round_trips == asked
        finally:
            process.resume()

        async def back() -> bool:
            return await store.match_prefix(KEYS) == 1

        await until(back)


async def test_a_killed_server_is_a_miss() -> None:
    async with serving() as server, reaching(server.url) as shards:
        store, index = RedisStore(shards), RedisIndex(shards)
        assert await store.keep(KEYS[0], record(KEYS[0]), None)
        os.kill(await pid(shards), signal.SIGKILL)
        assert await bounded(store.fetch(KEYS)) == [None] * len(KEYS)
        assert not await store.keep(KEYS[0], record(KEYS[0]), None)
        assert await index.find(KEYS) == [None] * len(KEYS)
        await index.note(PLACES)
        await store.drop(KEYS)


async def test_a_write_that_failed_leaves_nothing_to_find() -> None:
    """LMCache #4991: a record stayed visible though storing it had failed, and was read as if it were whole."""
    keys = KEYS[:3]
    async with serving() as server, reaching(server.url) as patient:
        for budget_s in longer_and_longer():
            async with reaching(server.url, budget_s=budget_s / 1000) as hasty:
                kept = [await RedisStore(hasty).keep(key, record(key, 4 << 20), None) for key in keys]
            found = await RedisStore(patient).fetch(keys)
            for key, taken, each in zip(keys, kept, found, strict=True):
                assert each is not None or not taken
                assert each is None or len(unseal(key, each)) > 4 << 20  # it came late, and whole
            if any(kept):
                return


async def test_closing_it_ends_what_is_under_way_in_order() -> None:
    async with serving() as server, reaching(server.url) as shards:
        store = RedisStore(shards)
        under_way = asyncio.gather(*(store.keep(key, record(key, 1 << 20), None) for key in KEYS))
        await asyncio.sleep(0)
        await store.close()
        assert len(await under_way) == len(KEYS)
        assert await store.fetch(KEYS) == [None] * len(KEYS)
        assert not await store.keep(KEYS[0], record(KEYS[0]), None)
