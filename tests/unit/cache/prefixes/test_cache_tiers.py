"""The tiered cache: store selection, writes and the choice to recompute."""

import asyncio
import mmap
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

import pytest
from paceline.cache.prefixes.arena import Arena
from paceline.cache.prefixes.blocks import make_key, make_layout_digest
from paceline.cache.prefixes.memory import MemoryTier
from paceline.cache.prefixes.record import Link, Record, footprint
from paceline.cache.prefixes.tier import CHECKED_KEYS, PAUSE_S, Tier
from paceline.cache.prefixes.tiers import FREE, MAX_PROBE_INTERVAL_S, PrefixMatch, Price, TieredCache, WritePolicy
from paceline.common.types.workers import CacheTier

from tests.support.waiting import FOREVER_S, bounded, until

LAYOUT = make_layout_digest("tests")
PAYLOAD_BYTES = 100
PAYLOADS = [bytes([number]) * PAYLOAD_BYTES for number in range(6)]
KEYS = [make_key(bytes([number]) * 32, LAYOUT) for number in range(6)]
LINKS = [Link(key, before, PAYLOAD_BYTES) for key, before in zip(KEYS, [None, *KEYS], strict=False)]
RECORDS = [Record.of(key, payload) for key, payload in zip(KEYS, PAYLOADS, strict=True)]
VALUES = [bytes(record.data) for record in RECORDS]
SIZE = len(LINKS) * PAYLOAD_BYTES


class DictStore:
    """An in-memory store with an optional delay."""

    def __init__(self, num_records: int = 0) -> None:
        self.records: dict[bytes, bytes] = dict(zip(KEYS[:num_records], VALUES, strict=False))
        self.delay_s = 0.0
        self.num_lookups = 0

    async def contains(self, keys: Sequence[bytes]) -> list[bool]:
        self.num_lookups += 1
        return [key in self.records for key in keys]

    async def fetch(self, records: Sequence[Record]) -> list[bool]:
        await asyncio.sleep(self.delay_s)
        for record in records:
            if (value := self.records.get(record.key)) is not None:
                record.data[:] = value if len(value) == len(record.data) else bytes(len(record.data))
        return [record.key in self.records for record in records]

    async def put(self, records: Sequence[Record]) -> list[bool]:
        self.records.update((record.key, bytes(record.data)) for record in records)
        return [True] * len(records)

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

    async def fetch(self, records: Sequence[Record]) -> list[bool]:
        self.read.append(len(records))
        self.clock.now += self.record_s * len(records)
        return await super().fetch(records)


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
    return await payloads(cache, await cache.find(LINKS, Price(recompute_s)))


async def payloads(cache: TieredCache, found: PrefixMatch) -> list[bytes]:
    return [bytes(record.payload) async for batch in cache.read(found, "tenant") for record in batch if record]


def remember(cache: TieredCache, count: int = len(LINKS)) -> None:
    for link, record in zip(LINKS[:count], RECORDS, strict=False):
        cache.memory.put(link, record, "tenant")


async def test_the_longest_match_is_read_and_promoted_to_memory() -> None:
    few, many = DictStore(2), DictStore(5)
    async with tiers(few=few, many=many) as cache:
        assert await read(cache) == PAYLOADS[:5]
        many.records.clear()
        assert await read(cache) == PAYLOADS[:5]
        assert list(cache.memory.keys()) == KEYS[:5]


async def test_a_write_is_repeated_after_a_stall_but_not_throughout_an_outage() -> None:
    class Stalling(DictStore):
        num_refusals = 0

        async def put(self, records: Sequence[Record]) -> list[bool]:
            self.num_refusals -= 1
            return [False] * len(records) if self.num_refusals >= 0 else await super().put(records)

    clock, store = Clock(), Stalling()
    [tier] = TieredCache(MemoryTier(1), {"store": store}, clock=clock).tiers
    await tier.write(RECORDS[:1])
    store.num_refusals = 1
    await tier.write(RECORDS[1:3])
    await tier.write(RECORDS[3:4])
    assert (list(store.records), tier.counts.written, tier.counts.refused) == (KEYS[:4], 4, 0)
    store.num_refusals = 100
    for expected_attempts in (3, 4):
        await tier.write(RECORDS[4:])
        assert 100 - store.num_refusals == expected_attempts
        assert not tier.wants(KEYS[4])
        clock.now += PAUSE_S


async def test_a_store_remembers_only_its_latest_writes() -> None:
    [tier] = TieredCache(MemoryTier(1), {"store": DictStore(0)}, max_tracked_keys=2).tiers
    await tier.write(RECORDS[:3])
    assert [tier.wants(key) for key in KEYS[:3]] == [True, False, False]


async def test_blocks_that_are_faster_to_recompute_are_not_read() -> None:
    async with tiers(slow=DictStore(6)) as cache:
        cache.tiers[0].speed.record_lookup(10.0)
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

    async def is_probed() -> bool:
        num_reads = len(slow.read)
        clock.now += MAX_PROBE_INTERVAL_S
        assert await read(cache, recompute_s=6.0) == []
        await asyncio.sleep(0)
        await asyncio.gather(*(task for task in asyncio.all_tasks() if task.get_name() == "probe slow"))
        return len(slow.read) > num_reads

    for _ in range(2):
        assert await is_probed()
        assert await read(cache, recompute_s=6.0) == []
    assert set(slow.read) == {1}
    slow.record_s = 0.0
    assert await is_probed()
    assert await read(cache, recompute_s=6.0) == PAYLOADS


async def test_another_store_takes_over_from_a_slow_or_incomplete_one() -> None:
    clock = Clock()
    slow, fast, forgetful = (
        SlowStore(clock, record_s=2.0),
        SlowStore(clock, record_s=0.01),
        SlowStore(clock, record_s=0.0),
    )
    cache = TieredCache(MemoryTier(1), {"slow": slow, "fast": fast}, clock=clock)
    assert await read(cache, recompute_s=6.0) == PAYLOADS
    assert (slow.read[0], sum(fast.read)) == (1, 5)
    cache = TieredCache(MemoryTier(1), {"forgetful": forgetful, "fast": fast}, clock=clock)
    found = await cache.find(LINKS, Price(6.0))
    del forgetful.records[KEYS[2]]
    assert await payloads(cache, found) == PAYLOADS


def measured(clock: Clock, record_s: float) -> tuple[SlowStore, TieredCache]:
    """Return a slow store whose speed the cache knows."""
    slow = SlowStore(clock, record_s)
    cache = TieredCache(MemoryTier(1), {"slow": slow}, clock=clock)
    cache.tiers[0].speed.record_probe(len(VALUES[0]), record_s)
    return slow, cache


@pytest.mark.parametrize(("slack_s", "counts"), [(0.0, {0}), (1.0, {0}), (5.0, {2, 3, 4}), (13.0, {6})])
async def test_a_slow_store_is_read_while_the_engine_could_not_begin(slack_s: float, counts: set[int]) -> None:
    _, cache = measured(Clock(), record_s=2.0)
    read = await payloads(cache, await cache.find(LINKS, Price(1.0, slack_s)))
    assert len(read) in counts
    assert read == PAYLOADS[: len(read)]


@pytest.mark.parametrize(("recompute_s", "slack_s", "count"), [(1, 5, 0), (5, 0, 0), (5, 9, 6), (14, 0, 6)])
async def test_an_indivisible_load_begins_only_if_all_of_it_pays(recompute_s: int, slack_s: int, count: int) -> None:
    _, cache = measured(Clock(), record_s=2.0)
    found = await cache.find(LINKS, Price(recompute_s, slack_s, is_indivisible=True))
    assert await payloads(cache, found) == PAYLOADS[:count]


@pytest.mark.parametrize("is_indivisible", [False, True])
async def test_a_store_that_slows_down_late_still_finishes_an_indivisible_load(is_indivisible: bool) -> None:
    slow, cache = measured(Clock(), record_s=1.0)
    count = 0
    async for batch in cache.read(await cache.find(LINKS, Price(12.0, is_indivisible=is_indivisible)), "tenant"):
        count += len(batch)
        slow.record_s = 8.0
    assert (count == len(LINKS)) == is_indivisible


async def test_a_request_does_not_wait_for_the_limit_of_a_patient_read_ahead_of_it() -> None:
    stuck = DictStore(6)
    stuck.delay_s = FOREVER_S
    tier = only_tier(stuck)
    patient = asyncio.create_task(tier.read(LINKS[:1], FOREVER_S))
    await until(lambda: tier.speed.num_in_flight)
    assert await bounded(tier.read(LINKS[1:2], 0.01)) == [None]
    patient.cancel()


async def test_a_read_waits_for_memory_within_its_limit() -> None:
    memory = MemoryTier(1, Arena(mmap.mmap(-1, footprint(PAYLOAD_BYTES))))
    [tier] = TieredCache(memory, {"store": DictStore(6)}).tiers
    held = [memory.allocate(LINKS[0])]
    assert await bounded(tier.read(LINKS[:1], 0.01)) == [None]
    asyncio.get_running_loop().call_later(0.01, held.clear)
    (record,) = await bounded(tier.read(LINKS[:1], FOREVER_S))
    assert record.payload == PAYLOADS[0]


async def test_concurrent_loads_share_the_depth_of_a_store() -> None:
    class Counting(DictStore):
        async def fetch(self, records: Sequence[Record]) -> list[bool]:
            in_flight.append(cache.tiers[0].speed.num_in_flight)
            return await super().fetch(records)

    in_flight: list[int] = []
    cache = TieredCache(MemoryTier(1), {"store": Counting(6)}, clock=Clock())
    matches = [await cache.find(LINKS, FREE) for _ in range(5)]
    assert await asyncio.gather(*(payloads(cache, found) for found in matches)) == [PAYLOADS] * 5
    assert max(in_flight) == 1


async def test_a_corrupt_block_ends_the_read_and_is_replaced() -> None:
    store = DictStore(6)
    async with tiers(store=store) as cache:
        assert await read(cache) == PAYLOADS
        cache.memory.delete(KEYS[:1])
        store.records[KEYS[3]] = VALUES[3][:-1] + b"?"
        assert await read(cache) == PAYLOADS[:3]
        await until(lambda: KEYS[3] not in store.records, "its deletion")
        await cache.tiers[0].write(RECORDS[3:4])
        assert store.records[KEYS[3]] == VALUES[3]


async def test_a_truncated_record_does_not_mark_a_store_slow() -> None:
    store = SlowStore(Clock(), record_s=0.001)
    store.records[KEYS[0]] = VALUES[0][:2]
    cache = TieredCache(MemoryTier(1), {"store": store}, clock=store.clock)
    assert await read(cache) == []
    assert cache.tiers[0].speed.seconds(SIZE) <= 0.006, "it is not taken for two bytes in a millisecond"
    await cache.tiers[0].write(RECORDS[:1])
    assert await read(cache) == PAYLOADS
    assert cache.tiers[0].speed.seconds(SIZE) > 0.001


async def test_queued_writes_block_neither_other_stores_nor_callers() -> None:
    class Stuck(DictStore):
        async def put(self, records: Sequence[Record]) -> list[bool]:
            await asyncio.sleep(FOREVER_S)
            return []

    class Broken(DictStore):
        async def put(self, records: Sequence[Record]) -> list[bool]:
            raise RuntimeError("a bug")

    store = DictStore()
    cache = TieredCache(MemoryTier(1), {"stuck": Stuck(), "broken": Broken(), "store": store}, clock=Clock())
    writing = asyncio.create_task(cache.run())
    for count, record in enumerate(RECORDS, 1):
        for tier in cache.tiers:
            tier.write_soon(record)
        await until(lambda: len(store.records) == count, "a record to be written")  # noqa: B023 - called before the next
    stuck, broken, _ = cache.tiers
    await until(lambda: broken.counts.refused == 1)
    assert not writing.done(), "a store's exception does not stop the writer"
    large = Record(KEYS[0], 100 << 20)  # its memory is never touched
    for _ in range(5):
        stuck.write_soon(large)
    assert stuck.counts.dropped == 3, "the queue is bounded"
    writing.cancel()


async def test_lost_records_are_rewritten() -> None:
    store = DictStore()
    async with tiers(store=store) as cache:
        for _ in range(2):
            await cache.tiers[0].write(RECORDS[:1])
            assert store.records
            store.records.clear()
            assert await read(cache) == []


async def test_write_back_waits_for_eviction() -> None:
    store = DictStore()
    async with tiers(WritePolicy.BACK, budget=2 * footprint(PAYLOAD_BYTES), store=store) as cache:
        remember(cache, 2)
        assert await read(cache) == PAYLOADS[:2]
        assert not store.records
        other = make_key(b"another prefix", LAYOUT)
        cache.memory.put(Link(other, None, PAYLOAD_BYTES), Record.of(other, PAYLOADS[0]), "tenant")
        await until(lambda: list(store.records) == KEYS[1:2], "its end to be written")
        assert await read(cache) == PAYLOADS[:2], "its beginning is in memory, its end in the store"


def with_features() -> list[Link]:
    """Return the links, each followed by an optional one."""
    optional = [Link(make_key(key, LAYOUT, "features"), key, len(b"features"), is_optional=True) for key in KEYS]
    return [link for pair in zip(LINKS, optional, strict=True) for link in pair]


async def test_optional_records_may_be_missing() -> None:
    store, links = DictStore(3), with_features()
    store.records[links[3].key] = bytes(Record.of(links[3].key, b"features").data)
    async with tiers(store=store) as cache:
        for _ in range(2):  # from the store, then from memory
            found = await cache.find(links, Price(60.0))
            read = [record and bytes(record.payload) async for batch in cache.read(found, "tenant") for record in batch]
            assert read[::2] == PAYLOADS[:3]
            assert read[1::2] == [None, b"features", None]
            store.records.clear()


async def test_counters_and_tenant_usage_are_reported() -> None:
    async with tiers(store=DictStore(4)) as cache:
        cache.memory.put(LINKS[5]._replace(parent=None), RECORDS[5], "other")
        assert await read(cache) == PAYLOADS[:4]
        cache.record_hits("tenant", in_engine=1, loaded=4)
        counters = cache.counters()
        assert list(counters) == ["engine", "memory", "store"]
        assert (counters["engine"]["hits"], counters["memory"]["kept"], counters["store"]["read"]) == (1, 5, 4)
        size = footprint(PAYLOAD_BYTES)
        assert counters["memory"]["bytes"] == 5 * size
        assert cache.tenants() == {"other": (size, 0), "tenant": (4 * size, 5)}


async def test_stores_are_warmed_up_before_first_use() -> None:
    store = DictStore()
    async with tiers(store=store):
        await until(lambda: store.num_lookups == 1, "a lookup")


async def test_a_block_evicted_after_lookup_ends_the_read() -> None:
    async with tiers() as cache:
        remember(cache)
        found = await cache.find(LINKS, Price(1.0))
        cache.memory.delete([KEYS[2]])
        assert await payloads(cache, found) == PAYLOADS[:2]


def only_tier(store: DictStore) -> Tier:
    return TieredCache(MemoryTier(1), {"store": store}, clock=Clock()).tiers[0]


async def test_repeated_checks_find_a_single_evicted_block_of_a_long_prefix():
    tier = only_tier(store := DictStore())
    keys = [make_key(b"%d" % number, LAYOUT) for number in range(3 * CHECKED_KEYS - 1)]
    store.records = dict.fromkeys(keys, b"")
    await tier.check(keys)
    assert not any(map(tier.wants, keys))
    del store.records[keys[50]]
    for _ in range(3):
        await tier.check(keys)
    assert list(filter(tier.wants, keys)) == [keys[50]]
    store.records.clear()
    await tier.check(keys)
    assert all(map(tier.wants, keys))


async def test_a_store_that_is_back_is_written_to_without_waiting_for_the_retry():
    class Down(DictStore):
        trouble = "down"

        async def put(self, records):
            return [False] * len(records)

        def state(self):
            return CacheTier("store", trouble=self.trouble)

    tier = only_tier(store := Down())
    await tier.write(RECORDS[:1])
    await tier.check(KEYS)
    assert not tier.wants(KEYS[0])
    store.trouble = ""
    await tier.check(KEYS)
    assert tier.wants(KEYS[0])


async def test_a_check_does_not_take_a_corrupt_record_that_awaits_deletion_for_a_stored_one():
    tier = only_tier(store := DictStore(2))
    store.records[KEYS[0]] = VALUES[1]
    assert await tier.read(LINKS[:1], FOREVER_S) == [None]
    await tier.check(KEYS[:2])
    assert list(map(tier.wants, KEYS[:2])) == [True, False]
