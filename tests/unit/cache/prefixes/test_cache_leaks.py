"""A transfer that fails returns its memory to the arena at once. Workers collect cycles too rarely to rely on it."""

import asyncio
import gc
import logging
import mmap
import os
import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import aclosing, suppress
from pathlib import Path

import pytest
from paceline.cache.prefixes.arena import Arena
from paceline.cache.prefixes.disk_store import BACKOFF_S, DiskStore
from paceline.cache.prefixes.memory import MemoryTier
from paceline.cache.prefixes.record import PAGE_BYTES, Record
from paceline.cache.prefixes.redis_store import RedisBlockStore
from paceline.cache.prefixes.segment_folder import SegmentFolder
from paceline.cache.prefixes.store import RecordLocation, Store
from paceline.cache.prefixes.tiers import FREE, TieredCache

from tests.support.redis_servers import redis_client, redis_server
from tests.support.waiting import FOREVER_S, PATIENCE_S, until
from tests.unit.cache.prefixes.test_cache_tiers import KEYS, LINKS, RECORDS, VALUES, Clock, DictStore, payloads
from tests.unit.cache.prefixes.test_redis_store import pid

NUM_PAGES = 16


@pytest.fixture(autouse=True)
def without_collection() -> Iterator[None]:
    logging.disable()  # pytest keeps the arguments of log records
    gc.disable()
    yield
    gc.enable()
    logging.disable(logging.NOTSET)


def cache_over(store: Store) -> TieredCache:
    return TieredCache(MemoryTier(1, Arena(mmap.mmap(-1, NUM_PAGES * PAGE_BYTES))), {"store": store})


async def until_free(cache: TieredCache, num_pages: int = NUM_PAGES) -> None:
    await until(lambda: all(list(map(cache.memory.allocate, LINKS[:1] * num_pages))), "the arena to be free")


async def write_one(cache: TieredCache, number: int = 0) -> None:
    record = cache.memory.allocate(LINKS[number])
    record.is_filled = True
    await cache.tiers[0].write([record])


async def cancel_read(cache: TieredCache) -> None:
    """Start a load and cancel it during a fetch, as when its request ends."""
    found = await cache.find(LINKS, FREE)
    load = asyncio.create_task(payloads(cache, found))
    while not cache.tiers[0].speed.num_in_flight:  # noqa: ASYNC110
        await asyncio.sleep(0)
    load.cancel()
    await asyncio.wait([load])


async def test_a_read_that_is_late_or_cancelled():
    cache = cache_over(store := DictStore(6))
    store.delay_s = FOREVER_S
    await cancel_read(cache)
    await until_free(cache)
    assert await cache.tiers[0].read(LINKS, 0.01) == [None] * 6
    await until_free(cache)


async def test_a_load_that_is_abandoned_with_reads_under_way():
    class Stalling(DictStore):
        async def fetch(self, records: Sequence[Record]) -> list[bool]:
            self.delay_s = 0.0 if records[0].key == KEYS[0] else FOREVER_S
            return await super().fetch(records)

    cache = cache_over(Stalling(6))
    cache.tiers[0].speed.record_probe(1, 1.0)  # so that a batch is one record
    async with aclosing(cache.read(await cache.find(LINKS, FREE), "tenant")) as reading:
        assert await anext(reading)
        await until(lambda: cache.tiers[0].speed.num_in_flight)
    await until_free(cache)


async def test_a_corrupt_record():
    cache = cache_over(store := DictStore(6))
    store.records[KEYS[1]] = VALUES[0]
    assert len(await payloads(cache, await cache.find(LINKS, FREE))) == 1
    await until_free(cache)


async def test_a_store_that_raises():
    class Broken(DictStore):
        async def fetch(self, records: Sequence[Record]) -> list[bool]:
            raise RuntimeError("a bug")

        put = fetch

    cache = cache_over(Broken(6))
    assert await cache.tiers[0].read(LINKS, FOREVER_S) == [None] * 6
    await write_one(cache)
    await until_free(cache)


@pytest.mark.e2e
@pytest.mark.parametrize("fault", [signal.SIGSTOP, signal.SIGKILL], ids=["paused", "killed"])
@pytest.mark.parametrize("operation", ["read", "late read", "write"])
async def test_a_server_that_fails(fault, operation):
    async with (
        redis_server() as server,
        redis_client(server.url) as patient,
        redis_client(server.url, budget_s=0.05) as client,
    ):
        cache, server_pid = cache_over(RedisBlockStore(client)), await pid(patient)
        await cache.tiers[0].read(LINKS, FOREVER_S)  # opens a connection
        os.kill(server_pid, fault)
        try:
            if operation == "write":
                await write_one(cache)
            else:
                assert await cache.tiers[0].read(LINKS, FOREVER_S if operation == "read" else 0.01) == [None] * 6
            await until_free(cache)
        finally:
            with suppress(ProcessLookupError):
                os.kill(server_pid, signal.SIGCONT)


class FaultyFolder(SegmentFolder):
    """Once it is broken, every transfer waits for ``resumed`` and then fails."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, budget_bytes=1 << 20)
        self.is_broken = False
        self.resumed = threading.Event()

    def append(self, record: Record) -> bool:
        self._fail_if_broken()
        return super().append(record)

    def read_into(self, record: Record, location: RecordLocation) -> bool:
        self._fail_if_broken()
        return super().read_into(record, location)

    def _fail_if_broken(self) -> None:
        if self.is_broken:
            self.resumed.wait(2 * PATIENCE_S)
            raise OSError("Input/output error")


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_a_disk_that_fails(tmp_path, is_cancelled):
    folder = FaultyFolder(tmp_path)
    cache = cache_over(store := DiskStore([folder], timeout_s=PATIENCE_S))
    await store.put(RECORDS[:5])
    folder.is_broken = True
    if is_cancelled:
        await cancel_read(cache)
    folder.resumed.set()
    assert await cache.tiers[0].read(LINKS, FOREVER_S) == [None] * 6
    await write_one(cache, 5)
    await until_free(cache)
    await store.close()


async def test_writes_that_queue_behind_a_disk_that_hangs(tmp_path):
    folder, clock = FaultyFolder(tmp_path), Clock()
    cache = cache_over(store := DiskStore([folder], timeout_s=0.01, clock=clock))
    folder.is_broken = True
    try:
        for link in LINKS:
            clock.now += BACKOFF_S
            assert await store.put([cache.memory.allocate(link)]) == [False]
        await until_free(cache, NUM_PAGES - 1)
    finally:
        folder.resumed.set()
    await until_free(cache)
    await store.close()
