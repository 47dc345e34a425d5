"""The tiered cache: store selection, write policies and the choice to recompute."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

from paceline.prefix_cache.blocks import Buffer, Record, make_key, make_layout_digest, seal
from paceline.prefix_cache.memory import MemoryTier
from paceline.prefix_cache.tiers import (
    CHECKED_KEYS,
    RETRY_S,
    ChainedKey,
    LatencyModel,
    PrefixMatch,
    TieredCache,
    WritePolicy,
)
from paceline.types.workers import CacheTier

from tests.waiting import FOREVER_S, until

LAYOUT = make_layout_digest("tests")
PAYLOADS = [bytes([number]) * 100 for number in range(6)]
KEYS = [make_key(bytes([number]) * 32, LAYOUT) for number in range(6)]
LINKS = [ChainedKey(key, before) for key, before in zip(KEYS, [None, *KEYS], strict=False)]
RECORDS = [b"".join(seal(key, [payload])) for key, payload in zip(KEYS, PAYLOADS, strict=True)]
SIZE = sum(map(len, RECORDS))


class DictStore:
    """An in-memory store with an optional delay."""

    def __init__(self, num_records: int = 0) -> None:
        self.records: dict[bytes, bytes] = dict(zip(KEYS[:num_records], RECORDS, strict=False))
        self.delay_s = 0.0
        self.num_lookups = 0

    async def contains(self, keys: Sequence[bytes]) -> list[bool]:
        self.num_lookups += 1
        return [key in self.records for key in keys]

    async def fetch(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        await asyncio.sleep(self.delay_s)
        return [self.records.get(key) for key in keys]

    async def put(self, key: bytes, record: Record, parent: bytes | None) -> bool:
        self.records[key] = b"".join(record)
        return True

    async def delete(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            self.records.pop(key, None)

    def state(self) -> CacheTier:
        return CacheTier("store")

    async def close(self) -> None:
        self.records.clear()


class Clock:
    """A manually advanced clock."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


class SlowStore(DictStore):
    """Holds every record, and advances the clock by ``record_s`` for each one fetched."""

    def __init__(self, clock: Clock, record_s: float) -> None:
        super().__init__(len(KEYS))
        self.clock, self.record_s = clock, record_s
        self.read: list[int] = []  # the size of each fetch

    async def fetch(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        self.read.append(len(keys))
        self.clock.now += self.record_s * len(keys)
        return await super().fetch(keys)


@asynccontextmanager
async def tiers(
    write: WritePolicy = WritePolicy.SELECTIVE, *, budget: int = 1 << 20, clock=time.monotonic, **stores: DictStore
) -> AsyncIterator[TieredCache]:
    cache = TieredCache(MemoryTier(budget), stores, write=write, clock=clock)
    writing = asyncio.create_task(cache.run())
    try:
        yield cache
    finally:
        writing.cancel()
        with suppress(asyncio.CancelledError):
            await writing


async def read(cache: TieredCache, recompute_s: float = 60.0) -> list[bytes]:
    found = await cache.find(LINKS, size=SIZE, recompute_s=recompute_s)
    return [] if found is None else await payloads(cache, found)


async def payloads(cache: TieredCache, found: PrefixMatch) -> list[bytes]:
    return [bytes(state) async for batch in cache.read(found, "tenant") for state, *_ in batch if state is not None]


async def test_the_longest_match_is_read_and_promoted_to_memory() -> None:
    few, many = DictStore(2), DictStore(5)
    async with tiers(few=few, many=many) as cache:
        assert await read(cache) == PAYLOADS[:5]
        many.records.clear()
        assert await read(cache) == PAYLOADS[:5]
        assert cache.memory.match_prefix(KEYS) == 5


def test_a_store_remembers_only_its_latest_writes() -> None:
    [tier] = TieredCache(MemoryTier(1), {"store": DictStore(0)}, max_tracked_keys=2).tiers
    for key in KEYS[:3]:
        tier.mark_written(key)
    assert [tier.wants(key) for key in KEYS[:3]] == [True, False, False]


async def test_blocks_that_are_faster_to_recompute_are_not_read() -> None:
    slow = DictStore(6)
    async with tiers(slow=slow) as cache:
        cache.tiers[0].latency.record_lookup(10.0)
        assert await read(cache, recompute_s=0.001) == []
        assert cache.tiers[0].counts.declined == 6


async def test_a_fetch_slower_than_recomputing_is_abandoned() -> None:
    stuck = DictStore(6)
    stuck.delay_s = FOREVER_S
    async with tiers(stuck=stuck) as cache:
        assert await read(cache, recompute_s=0.2) == []
        assert cache.tiers[0].counts.late == 1
        assert await read(cache, recompute_s=0.2) == []
        assert cache.tiers[0].counts.late == 1, "the store is now skipped"


async def test_a_store_that_turns_out_slow_costs_one_block_and_is_left_alone() -> None:
    clock = Clock()
    slow = SlowStore(clock, record_s=2.0)
    cache = TieredCache(MemoryTier(1), {"slow": slow}, clock=clock)
    assert await read(cache, recompute_s=6.0) == PAYLOADS[:1], "the fetched block is used"
    assert await read(cache, recompute_s=6.0) == []
    assert slow.read == [1]
    assert cache.tiers[0].counts.declined == 5 + 6


async def test_a_slow_store_is_probed_in_the_background_and_used_once_fast() -> None:
    clock = Clock()
    slow = SlowStore(clock, record_s=2.0)
    cache = TieredCache(MemoryTier(1), {"slow": slow}, clock=clock)
    await read(cache, recompute_s=6.0)
    for measured in (2, 3):
        clock.now += RETRY_S
        assert await read(cache, recompute_s=6.0) == []
        await until(lambda: len(slow.read) == measured, "a block to be read")  # noqa: B023 - called before the next
        assert await read(cache, recompute_s=6.0) == []
    slow.record_s = 0.0
    clock.now += RETRY_S
    assert await read(cache, recompute_s=6.0) == []

    async def used() -> bool:
        return await read(cache, recompute_s=6.0) == PAYLOADS

    await until(used, "it to be trusted again")
    assert slow.read[:4] == [1, 1, 1, 1]


async def test_another_store_takes_over_from_a_slow_or_incomplete_one() -> None:
    clock = Clock()
    slow, fast, forgetful = (
        SlowStore(clock, record_s=2.0),
        SlowStore(clock, record_s=0.01),
        SlowStore(clock, record_s=0.0),
    )
    cache = TieredCache(MemoryTier(1), {"slow": slow, "fast": fast}, clock=clock)
    assert await read(cache, recompute_s=6.0) == PAYLOADS
    assert (slow.read, fast.read) == ([1], [2, 3])
    cache = TieredCache(MemoryTier(1), {"forgetful": forgetful, "fast": fast}, clock=clock)
    found = await cache.find(LINKS, size=SIZE, recompute_s=6.0)
    assert found is not None
    del forgetful.records[KEYS[2]]
    assert await payloads(cache, found) == PAYLOADS


def test_one_late_batch_does_not_mark_a_store_slow() -> None:
    latency = LatencyModel()
    latency.record_fetch(100, 1.0)
    latency.record_fetch(100, 2.0)
    assert latency.seconds(100) < 2.0
    latency.record_fetch(100, 1.0)
    assert latency.seconds(100) < 1.1, "a faster sample is adopted in full"


async def test_a_corrupt_block_ends_the_read_and_is_replaced() -> None:
    store = DictStore(6)
    async with tiers(WritePolicy.THROUGH, store=store) as cache:
        assert await read(cache) == PAYLOADS
        cache.memory.delete(KEYS[:1])
        store.records[KEYS[3]] = RECORDS[3][:-1] + b"?"
        assert await read(cache) == PAYLOADS[:3]
        await until(lambda: KEYS[3] not in store.records, "its deletion")
        cache.put(LINKS[3], RECORDS[3], "tenant")
        await until(lambda: store.records.get(KEYS[3]) == RECORDS[3])


async def test_a_truncated_record_does_not_mark_a_store_slow() -> None:
    store = SlowStore(Clock(), record_s=0.001)
    store.records[KEYS[0]] = RECORDS[0][:2]
    cache = TieredCache(MemoryTier(1), {"store": store}, clock=store.clock)
    assert await read(cache) == []
    assert cache.tiers[0].latency.seconds(SIZE) < 0.001, "two bytes in a millisecond are no measure"
    store.records[KEYS[0]] = RECORDS[0]
    assert await read(cache) == PAYLOADS
    assert cache.tiers[0].latency.seconds(SIZE) > 0.001


async def test_writes_block_neither_other_stores_nor_callers() -> None:
    class Stuck(DictStore):
        async def put(self, key: bytes, record: Record, parent: bytes | None) -> bool:
            await asyncio.sleep(FOREVER_S)
            return True

    class Broken(DictStore):
        async def put(self, key: bytes, record: Record, parent: bytes | None) -> bool:
            raise RuntimeError("a bug")

    store, queue_bytes = DictStore(), 2 * len(RECORDS[0])
    cache = TieredCache(
        MemoryTier(1 << 20),
        {"stuck": Stuck(), "broken": Broken(), "store": store},
        write=WritePolicy.THROUGH,
        max_queued_bytes=queue_bytes,
    )
    writing = asyncio.create_task(cache.run())
    for count, (link, record) in enumerate(zip(LINKS, RECORDS, strict=True), 1):
        cache.put(link, record, "tenant")
        await until(lambda: len(store.records) == count, "a record to be written")  # noqa: B023 - called before the next
    counts = {tier.name: tier.counts for tier in cache.tiers}
    assert counts["stuck"].dropped == len(RECORDS) - 2, "the queue is bounded"
    await until(lambda: counts["broken"].refused == len(RECORDS))
    assert not writing.done(), "a store's exception does not stop the writer"
    writing.cancel()


async def test_selective_and_write_through_policies() -> None:
    for write, at_once in ((WritePolicy.THROUGH, 2), (WritePolicy.SELECTIVE, 0)):
        store = DictStore()
        async with tiers(write, store=store) as cache:
            for link, record in zip(LINKS[:2], RECORDS, strict=False):
                cache.put(link, record, "tenant")
            await until(lambda: len(store.records) == at_once)  # noqa: B023 - called before the next
            cache.record_engine_hit(LINKS[:1], "tenant")
            await until(lambda: len(store.records) == max(1, at_once))  # noqa: B023 - as above


async def test_write_through_does_not_depend_on_memory_capacity() -> None:
    store = DictStore()
    async with tiers(WritePolicy.THROUGH, budget=1, store=store) as cache:
        for link, record in zip(LINKS, RECORDS, strict=True):
            cache.put(link, record, "tenant")
        await until(lambda: list(store.records) == KEYS)


async def test_lost_records_are_rewritten() -> None:
    store = DictStore()
    async with tiers(WritePolicy.THROUGH, store=store) as cache:
        for _ in range(2):
            cache.put(LINKS[0], RECORDS[0], "tenant")
            await until(lambda: store.records)
            store.records.clear()
            cache.memory.delete(KEYS[:1])
            assert await read(cache) == []


async def test_a_memory_hit_counts_as_a_second_use() -> None:
    store = DictStore()
    async with tiers(store=store) as cache:
        for link, record in zip(LINKS[:2], RECORDS, strict=False):
            cache.put(link, record, "tenant")
        assert await read(cache) == PAYLOADS[:2]
        await until(lambda: len(store.records) == 2)


async def test_write_back_waits_for_eviction() -> None:
    store = DictStore()
    async with tiers(WritePolicy.BACK, budget=2 * len(RECORDS[0]), store=store) as cache:
        for link, record in zip(LINKS[:2], RECORDS, strict=False):
            cache.put(link, record, "tenant")
        cache.record_engine_hit(LINKS[:2], "tenant")
        assert await read(cache) == PAYLOADS[:2]
        assert not store.records
        other = make_key(b"another prefix", LAYOUT)
        cache.put(ChainedKey(other, None), b"".join(seal(other, [PAYLOADS[0]])), "tenant")
        await until(lambda: list(store.records) == KEYS[1:2], "its end to be written")
        assert await read(cache) == PAYLOADS[:2], "its beginning is in memory, its end in the store"


async def test_companion_records_are_optional() -> None:
    store = DictStore(3)
    companion = make_key(KEYS[1], LAYOUT, "features")
    store.records[companion] = b"".join(seal(companion, [b"features"]))
    links = [link._replace(companions=(make_key(link.key, LAYOUT, "features"),)) for link in LINKS]
    async with tiers(store=store) as cache:
        for _ in range(2):  # from the store, then from memory
            found = await cache.find(links, size=SIZE, recompute_s=60.0)
            assert found is not None
            read = [blocks async for batch in cache.read(found, "tenant") for blocks in batch]
            assert [bytes(state or b"") for state, _ in read] == PAYLOADS[:3]
            assert [features for _, features in read] == [None, b"features", None]
            store.records.clear()


async def test_counters_and_tenant_usage_are_reported() -> None:
    async with tiers(store=DictStore(4)) as cache:
        cache.put(ChainedKey(KEYS[5], None), RECORDS[5], "other")
        assert await read(cache) == PAYLOADS[:4]
        cache.record_engine_hit(LINKS[:1], "tenant")
        counters = cache.counters()
        assert list(counters) == ["engine", "memory", "store"]
        assert (counters["engine"]["hits"], counters["memory"]["kept"], counters["store"]["read"]) == (1, 5, 4)
        size = len(RECORDS[0])
        assert counters["memory"]["bytes"] == 5 * size
        assert cache.tenants() == {"other": (size, 0), "tenant": (4 * size, 5)}


async def test_stores_are_warmed_up_before_first_use() -> None:
    store = DictStore()
    async with tiers(store=store):
        await until(lambda: store.num_lookups == 1, "a lookup")


async def test_a_block_evicted_after_lookup_ends_the_read() -> None:
    async with tiers() as cache:
        for link, record in zip(LINKS, RECORDS, strict=True):
            cache.put(link, record, "tenant")
        found = await cache.find(LINKS, size=SIZE, recompute_s=1.0)
        assert isinstance(found, PrefixMatch)
        cache.memory.delete([KEYS[2]])
        assert await payloads(cache, found) == PAYLOADS[:2]


async def test_repeated_checks_find_a_single_evicted_block_of_a_long_prefix():
    store = DictStore()
    links = [ChainedKey(make_key(b"%d" % number, LAYOUT), None) for number in range(3 * CHECKED_KEYS - 1)]
    store.records = {link.key: b"" for link in links}
    async with tiers(store=store) as cache:
        await cache.check(links)
        assert not any(map(cache.stores_want, links))
        del store.records[links[50].key]
        for _ in range(3):
            await cache.check(links)
        assert list(filter(cache.stores_want, links)) == [links[50]]
        store.records.clear()
        await cache.check(links)
        assert all(map(cache.stores_want, links))


async def test_a_store_that_is_back_is_written_to_without_waiting_for_the_retry():
    class Down(DictStore):
        trouble = "down"

        async def put(self, key, record, parent):
            return False

        def state(self):
            return CacheTier("store", trouble=self.trouble)

    store = Down()
    async with tiers(store=store, clock=Clock()) as cache:
        cache.put(LINKS[0], RECORDS[0], "tenant", write_through=True)
        await cache.wait_for_writes()
        await cache.check(LINKS)
        assert not cache.stores_want(LINKS[0])
        store.trouble = ""
        await cache.check(LINKS)
        assert cache.stores_want(LINKS[0])


def test_one_short_delay_barely_moves_an_estimate_and_a_lasting_one_does():
    latency = LatencyModel()
    latency.record_lookup(0.0)
    latency.record_fetch(1e6, 0.001)
    latency.record_fetch(1e6, 0.03)
    assert latency.seconds(1e6) < 0.003
    for _ in range(40):
        latency.record_fetch(1e6, 0.03)
    assert latency.seconds(1e6) > 0.025


async def test_a_check_does_not_take_a_corrupt_record_that_awaits_deletion_for_a_stored_one():
    cache = TieredCache(MemoryTier(1), {"store": DictStore(2)})
    cache.tiers[0].enqueue_delete(KEYS[:1])
    await cache.check(LINKS[:2])
    assert list(map(cache.stores_want, LINKS[:2])) == [True, False]
