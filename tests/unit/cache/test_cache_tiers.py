"""The tiered cache: store selection, write policies and the choice to recompute."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress

from paceline.cache.blocks import Buffer, Record, make_key, make_layout_digest, seal
from paceline.cache.memory import MemoryTier
from paceline.cache.tiers import RETRY_S, ChainedKey, LatencyModel, PrefixMatch, TieredCache, WritePolicy
from paceline.types.workers import CacheTier

from tests.waiting import FOREVER_S, until

LAYOUT = make_layout_digest("tests")
PAYLOADS = [bytes([number]) * 100 for number in range(6)]
KEYS = [make_key(bytes([number]) * 32, LAYOUT) for number in range(6)]
LINKS = [ChainedKey(key, before) for key, before in zip(KEYS, [None, *KEYS], strict=False)]
RECORDS = [b"".join(seal(key, [payload])) for key, payload in zip(KEYS, PAYLOADS, strict=True)]
SIZE = sum(map(len, RECORDS))


class Shelf:
    """A store that is a dictionary, and takes its time if told to."""

    def __init__(self, held: int = 0) -> None:
        self.records: dict[bytes, bytes] = dict(zip(KEYS[:held], RECORDS, strict=False))
        self.takes_s = 0.0
        self.asked = 0

    async def match_prefix(self, keys: Sequence[bytes]) -> int:
        self.asked += 1
        return next((count for count, key in enumerate(keys) if key not in self.records), len(keys))

    async def fetch(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        await asyncio.sleep(self.takes_s)
        return [self.records.get(key) for key in keys]

    async def keep(self, key: bytes, record: Record, parent: bytes | None) -> bool:
        self.records[key] = b"".join(record)
        return True

    async def drop(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            self.records.pop(key, None)

    def state(self) -> CacheTier:
        return CacheTier("shelf")

    async def close(self) -> None:
        self.records.clear()


class Clock:
    """Time that passes when somebody says so."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


class Slow(Shelf):
    """Has everything, and takes so many seconds of a clock for each record."""

    def __init__(self, clock: Clock, record_s: float) -> None:
        super().__init__(len(KEYS))
        self.clock, self.record_s = clock, record_s
        self.read: list[int] = []  # records asked for, each time

    async def fetch(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        self.read.append(len(keys))
        self.clock.now += self.record_s * len(keys)
        return await super().fetch(keys)


@asynccontextmanager
async def tiers(
    write: WritePolicy = WritePolicy.SELECTIVE, *, budget: int = 1 << 20, **stores: Shelf
) -> AsyncIterator[TieredCache]:
    made = TieredCache(MemoryTier(budget), stores, write=write)
    writing = asyncio.create_task(made.run())
    try:
        yield made
    finally:
        writing.cancel()
        with suppress(asyncio.CancelledError):
            await writing


async def read(made: TieredCache, computing_s: float = 60.0) -> list[bytes]:
    found = await made.find(LINKS, size=SIZE, computing_s=computing_s)
    return [] if found is None else await payloads(made, found)


async def payloads(made: TieredCache, found: PrefixMatch) -> list[bytes]:
    return [bytes(state) async for some in made.read(found, "tenant") for state, *_ in some if state is not None]


async def test_the_longest_match_is_read_and_promoted_to_memory() -> None:
    few, many = Shelf(2), Shelf(5)
    async with tiers(few=few, many=many) as made:
        assert await read(made) == PAYLOADS[:5]
        many.records.clear()
        assert await read(made) == PAYLOADS[:5]
        assert made.memory.match_prefix(KEYS) == 5


async def test_blocks_that_are_faster_to_recompute_are_not_read() -> None:
    slow = Shelf(6)
    async with tiers(slow=slow) as made:
        made.tiers[0].speed.record_lookup(10.0)
        assert await read(made, computing_s=0.001) == []
        assert made.tiers[0].counts.declined == 6


async def test_a_fetch_slower_than_recomputing_is_abandoned() -> None:
    stuck = Shelf(6)
    stuck.takes_s = FOREVER_S
    async with tiers(stuck=stuck) as made:
        assert await read(made, computing_s=0.2) == []
        assert made.tiers[0].counts.late == 1
        assert await read(made, computing_s=0.2) == []
        assert made.tiers[0].counts.late == 1, "nobody waits for it again"


async def test_a_store_that_turns_out_slow_costs_one_block_and_is_left_alone() -> None:
    clock = Clock()
    slow = Slow(clock, record_s=2.0)
    made = TieredCache(MemoryTier(1), {"slow": slow}, clock=clock)
    assert await read(made, computing_s=6.0) == PAYLOADS[:1], "what came is of use"
    assert await read(made, computing_s=6.0) == []
    assert slow.read == [1]
    assert made.tiers[0].counts.declined == 5 + 6


async def test_a_slow_store_is_probed_in_the_background_and_used_once_fast() -> None:
    clock = Clock()
    slow = Slow(clock, record_s=2.0)
    made = TieredCache(MemoryTier(1), {"slow": slow}, clock=clock)
    await read(made, computing_s=6.0)
    for measured in (2, 3):
        clock.now += RETRY_S
        assert await read(made, computing_s=6.0) == []
        await until(lambda: len(slow.read) == measured, "a block to be read")  # noqa: B023 - called before the next
        assert await read(made, computing_s=6.0) == []
    slow.record_s = 0.0
    clock.now += RETRY_S
    assert await read(made, computing_s=6.0) == []

    async def used() -> bool:
        return await read(made, computing_s=6.0) == PAYLOADS

    await until(used, "it to be trusted again")
    assert slow.read[:4] == [1, 1, 1, 1]


async def test_another_store_goes_on_where_one_is_slow_or_has_lost_something() -> None:
    clock = Clock()
    slow, fast, forgetful = Slow(clock, record_s=2.0), Slow(clock, record_s=0.01), Slow(clock, record_s=0.0)
    made = TieredCache(MemoryTier(1), {"slow": slow, "fast": fast}, clock=clock)
    assert await read(made, computing_s=6.0) == PAYLOADS
    assert (slow.read, fast.read) == ([1], [2, 3])
    made = TieredCache(MemoryTier(1), {"forgetful": forgetful, "fast": fast}, clock=clock)
    found = await made.find(LINKS, size=SIZE, computing_s=6.0)
    assert found is not None
    del forgetful.records[KEYS[2]]
    assert await payloads(made, found) == PAYLOADS


def test_one_late_batch_makes_no_slow_store_of_a_fast_one() -> None:
    speed = LatencyModel()
    speed.record_fetch(100, 1.0)
    speed.record_fetch(100, 2.0)
    assert speed.seconds(100) < 2.0
    speed.record_fetch(100, 1.0)
    assert speed.seconds(100) < 1.1, "good news counts in full"


async def test_a_damaged_block_ends_what_is_read_and_is_replaced() -> None:
    shelf = Shelf(6)
    async with tiers(WritePolicy.THROUGH, shelf=shelf) as made:
        assert await read(made) == PAYLOADS
        made.memory.drop(KEYS[:1])
        shelf.records[KEYS[3]] = RECORDS[3][:-1] + b"?"
        assert await read(made) == PAYLOADS[:3]
        await until(lambda: KEYS[3] not in shelf.records, "it to be forgotten")
        made.keep(LINKS[3], RECORDS[3], "tenant")
        await until(lambda: shelf.records.get(KEYS[3]) == RECORDS[3])


async def test_a_store_is_not_taken_for_slow_because_a_record_was_cut_off() -> None:
    shelf = Slow(Clock(), record_s=0.001)
    shelf.records[KEYS[0]] = RECORDS[0][:2]
    made = TieredCache(MemoryTier(1), {"shelf": shelf}, clock=shelf.clock)
    assert await read(made) == []
    assert made.tiers[0].speed.seconds(SIZE) < 0.001, "two bytes in a millisecond are no measure"
    shelf.records[KEYS[0]] = RECORDS[0]
    assert await read(made) == PAYLOADS
    assert made.tiers[0].speed.seconds(SIZE) > 0.001


async def test_writes_block_neither_other_stores_nor_callers() -> None:
    class Stuck(Shelf):
        async def keep(self, key: bytes, record: Record, parent: bytes | None) -> bool:
            await asyncio.sleep(FOREVER_S)
            return True

    class Broken(Shelf):
        async def keep(self, key: bytes, record: Record, parent: bytes | None) -> bool:
            raise RuntimeError("a bug")

    shelf, room = Shelf(), 2 * len(RECORDS[0])
    made = TieredCache(
        MemoryTier(1 << 20),
        {"stuck": Stuck(), "broken": Broken(), "shelf": shelf},
        write=WritePolicy.THROUGH,
        waiting_bytes=room,
    )
    writing = asyncio.create_task(made.run())
    for count, (link, record) in enumerate(zip(LINKS, RECORDS, strict=True), 1):
        made.keep(link, record, "tenant")
        await until(lambda: len(shelf.records) == count, "a record to be written")  # noqa: B023 - called before the next
    counts = {tier.name: tier.counts for tier in made.tiers}
    assert counts["stuck"].dropped == len(RECORDS) - 2, "no more waits than there is room for"
    await until(lambda: counts["broken"].refused == len(RECORDS))
    assert not writing.done(), "a store's bug ends nothing"
    writing.cancel()


async def test_stores_get_what_is_used_again_or_everything() -> None:
    for write, at_once in ((WritePolicy.THROUGH, 2), (WritePolicy.SELECTIVE, 0)):
        shelf = Shelf()
        async with tiers(write, shelf=shelf) as made:
            for link, record in zip(LINKS[:2], RECORDS, strict=False):
                made.keep(link, record, "tenant")
            await until(lambda: len(shelf.records) == at_once)  # noqa: B023 - called before the next
            made.used(LINKS[:1], "tenant")
            await until(lambda: len(shelf.records) == max(1, at_once))  # noqa: B023 - as above


async def test_stores_get_everything_whether_memory_has_room_or_not() -> None:
    shelf = Shelf()
    async with tiers(WritePolicy.THROUGH, budget=1, shelf=shelf) as made:
        for link, record in zip(LINKS, RECORDS, strict=True):
            made.keep(link, record, "tenant")
        await until(lambda: list(shelf.records) == KEYS)


async def test_what_a_store_lost_is_written_to_it_again() -> None:
    shelf = Shelf()
    async with tiers(WritePolicy.THROUGH, shelf=shelf) as made:
        for _ in range(2):
            made.keep(LINKS[0], RECORDS[0], "tenant")
            await until(lambda: shelf.records)
            shelf.records.clear()
            made.memory.drop(KEYS[:1])
            assert await read(made) == []


async def test_being_read_from_memory_is_a_second_use() -> None:
    shelf = Shelf()
    async with tiers(shelf=shelf) as made:
        for link, record in zip(LINKS[:2], RECORDS, strict=False):
            made.keep(link, record, "tenant")
        assert await read(made) == PAYLOADS[:2]
        await until(lambda: len(shelf.records) == 2)


async def test_writing_back_waits_until_memory_has_no_room() -> None:
    shelf = Shelf()
    async with tiers(WritePolicy.BACK, budget=2 * len(RECORDS[0]), shelf=shelf) as made:
        for link, record in zip(LINKS[:2], RECORDS, strict=False):
            made.keep(link, record, "tenant")
        made.used(LINKS[:2], "tenant")
        assert await read(made) == PAYLOADS[:2]
        assert not shelf.records
        other = make_key(b"another prefix", LAYOUT)
        made.keep(ChainedKey(other, None), b"".join(seal(other, [PAYLOADS[0]])), "tenant")
        await until(lambda: list(shelf.records) == KEYS[1:2], "its end to be written")
        assert await read(made) == PAYLOADS[:2], "its beginning is in memory, its end in the store"


async def test_companion_records_are_optional() -> None:
    shelf = Shelf(3)
    beside = make_key(KEYS[1], LAYOUT, "features")
    shelf.records[beside] = b"".join(seal(beside, [b"features"]))
    links = [link._replace(companions=(make_key(link.key, LAYOUT, "features"),)) for link in LINKS]
    async with tiers(shelf=shelf) as made:
        for _ in range(2):  # from the store, then from memory
            found = await made.find(links, size=SIZE, computing_s=60.0)
            assert found is not None
            read = [blocks async for some in made.read(found, "tenant") for blocks in some]
            assert [bytes(state or b"") for state, _ in read] == PAYLOADS[:3]
            assert [features for _, features in read] == [None, b"features", None]
            shelf.records.clear()


async def test_counters_and_tenant_usage_are_reported() -> None:
    async with tiers(shelf=Shelf(4)) as made:
        made.keep(ChainedKey(KEYS[5], None), RECORDS[5], "other")
        assert await read(made) == PAYLOADS[:4]
        made.used(LINKS[:1], "tenant")
        counters = made.counters()
        assert list(counters) == ["engine", "memory", "shelf"]
        assert (counters["engine"]["hits"], counters["memory"]["kept"], counters["shelf"]["read"]) == (1, 5, 4)
        size = len(RECORDS[0])
        assert counters["memory"]["bytes"] == 5 * size
        assert made.tenants() == {"other": (size, 0), "tenant": (4 * size, 5)}


async def test_stores_are_warmed_up_before_first_use() -> None:
    shelf = Shelf()
    async with tiers(shelf=shelf):
        await until(lambda: shelf.asked == 1, "a question")


async def test_a_block_evicted_after_lookup_ends_the_read() -> None:
    async with tiers() as made:
        for link, record in zip(LINKS, RECORDS, strict=True):
            made.keep(link, record, "tenant")
        found = await made.find(LINKS, size=SIZE, computing_s=1.0)
        assert isinstance(found, PrefixMatch)
        made.memory.drop([KEYS[2]])
        assert await payloads(made, found) == PAYLOADS[:2]
