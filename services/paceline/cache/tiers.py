"""The tiers below one engine, as one: where a block is read, where it goes, and when computing it is sooner.

    computed ─▶ memory ── when the write policy says ──▶ every store
    wanted   ─▶ memory, then the store that saves the most time for the rest ──▶ the engine, and memory

Which store that is, if any, is asked anew after every few blocks, by what each took lately:

    a store is …          … and so
    not measured yet      taken for fast, and read from: its first block tells
    sooner than computing read from
    later than computing  left alone; but every RETRY_S a block is read from it that nobody waits for, to measure again

Nothing here is waited for by a step: what is to be written waits in a queue of limited size, one for each store, and
what doesn't fit there is dropped and counted.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import Counter, OrderedDict, deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from enum import Enum
from itertools import takewhile
from typing import NamedTuple, TypeVar

from paceline.cache.blocks import KEY_BYTES, Buffer, Damaged, payload_of, unseal
from paceline.cache.memory import Memory
from paceline.cache.store import Store
from paceline.nouns.workers import CacheTier
from paceline.runtime.complaints import Complaints

log = logging.getLogger(__name__)

REMEMBERED = 65_536  # keys that were written lately: what is forgotten may be written again
BATCH = 4  # blocks asked for at once, but one at first and then two: they are used while the others come
MEMORY_BATCH = 16  # the same, of those in memory: so long the engine has nothing else to do
FIRST_ROUND_TRIP_S, FIRST_BYTE_S = 0.002, 2e-9  # what a store is taken for before it has been read from
GRACE = 1 / 16  # of the time that computing all of it takes, which a batch may be behind
RETRY_S = 10.0  # after so long a slow store may be a fast one again

T = TypeVar("T")


class Write(Enum):
    """Which blocks go to the stores, and when."""

    THROUGH = "through"  # all, as soon as they are computed
    SELECTIVE = "selective"  # those that are used a second time, then
    BACK = "back"  # all that memory has no room for any more; what it still has ends with the process


@dataclass(slots=True)
class TierCounts:
    """What became of a store's records, in records."""

    read: int = 0
    damaged: int = 0
    declined: int = 0  # there, or not even asked for: computing was sooner
    late: int = 0  # given up, for computing would have been over by now
    written: int = 0
    refused: int = 0  # by the store
    dropped: int = 0  # the queue was full


class ChainedKey(NamedTuple):
    """A record's key, and that of the record without which nobody will ask for it."""

    key: bytes
    before: bytes | None
    beside: tuple[bytes, ...] = ()  # of records that are read along with it, and may be missing

    @property
    def records(self) -> tuple[ChainedKey, ...]:
        """Itself, and those beside it: they are of no use without."""
        return (self, *(ChainedKey(key, self.key) for key in self.beside))


Payloads = tuple[memoryview | None, ...]
"""Of a link's records. The first is never None."""


class Speed:
    """What reading from a store takes, as far as can be told: a round trip, and so much for every byte."""

    def __init__(self) -> None:
        self._round_trip_s: float | None = None
        self._byte_s: float | None = None

    def seconds(self, size: float) -> float:
        """To read so many bytes."""
        round_trip_s = FIRST_ROUND_TRIP_S if self._round_trip_s is None else self._round_trip_s
        return round_trip_s + size * (FIRST_BYTE_S if self._byte_s is None else self._byte_s)

    def answered(self, seconds: float) -> None:
        """A question about keys took so long."""
        self._round_trip_s = _believed(self._round_trip_s, seconds)

    def took(self, size: float, seconds: float) -> None:
        """So many bytes came together. They shared a round trip, which the next ones may share with more; how long it
        was this time is not known, so some of the time counts for the bytes in any case."""
        alone_s = max(seconds - (self._round_trip_s or 0.0), seconds / BATCH)
        self._byte_s = _believed(self._byte_s, alone_s / max(1.0, size))

    def took_longer(self, size: float, seconds: float) -> None:
        """So many bytes take longer than that. Whatever was known, it is twice as long at least, for now."""
        self._byte_s = 2 * seconds / max(1.0, size)


def _believed(known: float | None, seen: float) -> float:
    """Good news counts in full: nothing makes a store look faster than it is. Bad news counts by half: it may have been
    held up."""
    return seen if known is None or seen < known else (known + seen) / 2


class Tier:
    """A store, how fast it is, and what waits to be written to it.

    Args:
        name: for people.
        waiting_bytes: of records that wait, at most.
    """

    def __init__(self, name: str, store: Store, waiting_bytes: int, clock: Callable[[], float]) -> None:
        self.name, self.speed, self.counts = name, Speed(), TierCounts()
        self._store, self._clock, self._complain = store, clock, Complaints(log)
        self._measured_at = -math.inf
        self._measuring: asyncio.Task[None] | None = None
        self._written: OrderedDict[bytes, None] = OrderedDict()  # lately, or about to be
        self._queue: deque[tuple[ChainedKey, Buffer | None]] = deque()  # None: to be forgotten
        self._queued, self._waiting_bytes = 0, waiting_bytes
        self._work, self.idle = asyncio.Event(), asyncio.Event()  # idle: no record waits to be written

    def state(self) -> CacheTier:
        """See Store."""
        return self._store.state()

    async def close(self) -> None:
        """Let go of the store; what waits to be written is lost."""
        if self._measuring is not None:
            self._measuring.cancel()
        await self._safely(self._store.close(), None)

    async def leading(self, keys: Sequence[bytes]) -> int:
        """See Store."""
        started = self._clock()
        count = await self._safely(self._store.leading(keys), 0)
        self.speed.answered(self._clock() - started)
        return count

    async def fetch(self, keys: Sequence[bytes], size: float, limit_s: float) -> Sequence[Buffer | None]:
        """See Store. They should be of about so many bytes together, and are given up at the limit."""
        started = self._measured_at = self._clock()
        records: Sequence[Buffer | None] = [None] * len(keys)
        try:
            async with asyncio.timeout(limit_s):
                records = await self._safely(self._store.fetch(keys), records)
        except TimeoutError:
            self.counts.late += len(keys)
        seconds, came = self._clock() - started, sum(len(record) for record in records if record is not None)
        if 2 * came >= size:
            self.speed.took(came, seconds)
        elif 2 * seconds > limit_s:  # somebody gave up: that a record is gone would have been said sooner
            self.speed.took_longer(size, seconds)
        return records

    def leave(self, links: Sequence[ChainedKey], size: float) -> None:
        """Computing these blocks, each of that size, is sooner than reading them. Now and then one is read to see."""
        self.counts.declined += len(links)
        reading_s = self.speed.seconds(len(links) * size)
        log.info("%s: %d blocks are computed; reading would take %.3g s", self.name, len(links), reading_s)
        if self._clock() >= self._measured_at + RETRY_S and (self._measuring is None or self._measuring.done()):
            self._measuring = asyncio.create_task(self._measure(links[0].key, size), name=f"measure {self.name}")

    async def _measure(self, key: bytes, size: float) -> None:
        if await self.leading([key]):
            await self.fetch([key], size, RETRY_S)

    def drop(self, keys: Iterable[bytes]) -> None:
        """Have the store forget records, ahead of whatever is written in their place."""
        for key in keys:
            self.forget([key])
            self._queue.append((ChainedKey(key, None), None))
        self._work.set()

    def put(self, link: ChainedKey, record: Buffer) -> None:
        """Have a record written, unless it was lately or too much waits."""
        if link.key in self._written:
            return
        if self._queued + len(record) > self._waiting_bytes:
            self.counts.dropped += 1
            return
        self.remember(link.key)
        self._queue.append((link, record))
        self._queued += len(record)
        self.idle.clear()
        self._work.set()

    async def write(self) -> None:
        """Write what waits, until cancelled."""
        # At its first question a store looks for its servers and files, and finds nothing yet: let it be this one.
        await self._safely(self._store.leading([bytes(KEY_BYTES)]), 0)
        while True:
            while self._queue:
                link, record = self._queue.popleft()
                if record is None:
                    await self._safely(self._store.drop([link.key]), None)
                    continue
                if await self._safely(self._store.keep(link.key, (record,), link.before), False):
                    self.counts.written += 1
                else:
                    self.counts.refused += 1
                    self.forget([link.key])
                self._queued -= len(record)
            self._work.clear()
            self.idle.set()
            await self._work.wait()

    def remember(self, key: bytes) -> None:
        """It has this record, or is about to."""
        self._written[key] = None
        if len(self._written) > REMEMBERED:
            self._written.popitem(last=False)

    def forget(self, keys: Iterable[bytes]) -> None:
        """It doesn't have these records: let them be written again."""
        for key in keys:
            self._written.pop(key, None)

    async def _safely(self, answer: Awaitable[T], otherwise: T) -> T:
        """A store doesn't raise. If it does, that costs what was asked, and neither a request nor this process."""
        try:
            return await answer
        except Exception as error:  # noqa: BLE001  # told
            self._complain("cache: %s: %r", self.name, error)
            return otherwise


@dataclass(frozen=True, slots=True)
class Found:
    """Blocks that are worth reading: the first of those asked for."""

    links: Sequence[ChainedKey]
    here: int  # so many lie in memory …
    held: Mapping[Tier, int]  # … and of the others, the first so many in each of these
    size: float  # of each, with what is beside it, in bytes
    computing_s: float  # each


class TenantUsage(NamedTuple):
    """What a tenant has of all this."""

    bytes: int  # in memory
    hits: int  # blocks that it had no need to compute


class Tiers:
    """Belongs to one event loop. Call ``run`` in a task: it writes.

    Args:
        stores: by name, for people.
        waiting_bytes: of records that wait to be written, at most, for each store.
        clock: monotonic seconds.
    """

    def __init__(
        self,
        memory: Memory,
        stores: Mapping[str, Store],
        *,
        write: Write = Write.SELECTIVE,
        waiting_bytes: int = 256 << 20,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.memory = memory
        self.tiers = [Tier(name, store, waiting_bytes, clock) for name, store in stores.items()]
        self._write = write
        self._in_engine = 0  # blocks that were there still when they were wanted
        self._hits: Counter[str] = Counter()  # blocks, by tenant
        if write is Write.BACK:
            memory.evicted = self._evicted

    # Telling --------------------------------------------------------------------------------------------------------

    def counters(self) -> dict[str, dict[str, int]]:
        """By tier, from the engine down, what became of its records since the start, and what it holds in bytes where
        that is known. Of the engine, blocks that were there still; of the stores, see ``TierCounts``."""
        memory = {"bytes": self.memory.size, **asdict(self.memory.counts)}
        below = {tier.name: asdict(tier.counts) for tier in self.tiers}
        return {"engine": {"hits": self._in_engine}, "memory": memory, **below}

    def tenants(self) -> dict[str, TenantUsage]:
        """What each has of it."""
        owners = self.memory.owners
        names = sorted(owners.keys() | self._hits.keys())
        return {name: TenantUsage(owners[name].bytes if name in owners else 0, self._hits[name]) for name in names}

    # Reading --------------------------------------------------------------------------------------------------------

    async def find(self, links: Sequence[ChainedKey], *, size: int, computing_s: float) -> Found | None:
        """Which of some records can be had sooner than what they hold can be computed; None if none can.

        Args:
            links: in the order in which they are of use.
            size: bytes of all of them.
            computing_s: to compute all that they hold.
        """
        here = self.memory.leading([link.key for link in links])
        each, each_s = size / len(links), computing_s / len(links)
        held = await self._held(links[here:], each, each_s) if here < len(links) else {}
        count = here + max(held.values(), default=0)
        return Found(links[:count], here, held, each, each_s) if count else None

    async def read(self, found: Found, owner: str) -> AsyncGenerator[list[Payloads], None]:
        """What was found, in order and some at a time, up to the first that is gone or, after all, computed sooner."""
        count = 0
        for payloads in self._from_memory(found.links[: found.here]):
            count += len(payloads)
            self._hits[owner] += len(payloads)
            yield payloads
        if count == found.here:
            async for payloads in self._from_stores(found, owner):
                self._hits[owner] += len(payloads)
                yield payloads

    def _from_memory(self, links: Sequence[ChainedKey]) -> Iterator[list[Payloads]]:
        for start in range(0, len(links), MEMORY_BATCH):
            some = links[start : start + MEMORY_BATCH]
            parts = [record for link in some for record in link.records]
            keys = [record.key for record in parts]
            records = self.memory.fetch(keys)
            whole, damaged = _opened(keys, records, payload_of, "memory")
            self.memory.drop(damaged)
            leading = _leading(some, whole)
            if leading:
                yield leading
            self._used_again([(part, record) for part, record in zip(parts, records, strict=True) if part.key in whole])
            if len(leading) < len(some):
                return

    async def _from_stores(self, found: Found, owner: str) -> AsyncGenerator[list[Payloads], None]:
        """So a store that turns out slow costs a batch, and one that lost something leaves the rest to others."""
        links, held = found.links[found.here :], dict(found.held)
        end, batch = 0, 1
        while (tier := _soonest(held, end, found)) is not None:
            some = links[end : min(end + batch, held[tier])]
            batch = min(2 * batch, BATCH)
            parts = [record for link in some for record in link.records]
            keys = [record.key for record in parts]
            limit_s = tier.speed.seconds(0) + (len(some) + GRACE * len(links)) * found.computing_s
            records = await tier.fetch(keys, len(some) * found.size, limit_s)
            whole, damaged = _opened(keys, records, unseal, tier.name)
            tier.counts.read += len(whole)
            leading = _leading(some, whole)
            end += len(leading)
            if len(leading) < len(some):
                held[tier] = end
            if leading:
                yield leading
            for part, record in zip(parts, records, strict=True):
                if record is not None and part.key in whole:
                    tier.remember(part.key)
                    self.memory.keep(part.key, (bytes(record),), part.before, owner=owner)
            if damaged:
                tier.counts.damaged += len(damaged)
                tier.drop(damaged)
        for tier, count in held.items():
            if count > end:
                tier.leave(links[end:count], found.size)

    async def _held(self, links: Sequence[ChainedKey], size: float, computing_s: float) -> dict[Tier, int]:
        """How many of the first blocks each store has, of those that are sooner than computing. Size and time are of
        each block. Who would be later even if it had all is not asked."""
        keys, all_s = [link.key for link in links], len(links) * computing_s
        asked = [tier for tier in self.tiers if tier.speed.seconds(len(links) * size) < all_s]
        counts = dict(zip(asked, await asyncio.gather(*(tier.leading(keys) for tier in asked)), strict=True))
        held = {}
        for tier in self.tiers:
            count = counts.get(tier, len(links))
            for link in links[count:]:  # it may have lost them, as a server does that starts anew
                tier.forget(record.key for record in link.records)
            if count * computing_s > tier.speed.seconds(count * size):
                held[tier] = count
            elif count:
                tier.leave(links[:count], size)
        return held

    # Writing --------------------------------------------------------------------------------------------------------

    def keep(self, link: ChainedKey, record: Buffer, owner: str) -> None:
        """Take in what was computed."""
        kept = self.memory.keep(link.key, (record,), link.before, owner=owner)
        if self._write is Write.THROUGH or (self._write is Write.BACK and not kept):
            self._put(link, record)

    def used(self, links: Sequence[ChainedKey], owner: str) -> None:
        """Somebody started on these blocks, which were in the engine still."""
        self._in_engine += len(links)
        self._hits[owner] += len(links)
        parts = [record for link in links for record in link.records]
        self._used_again(list(zip(parts, self.memory.use([record.key for record in parts]), strict=True)))

    async def write_out(self, links: Sequence[ChainedKey]) -> None:
        """Have the stores hold what memory has of these blocks, whatever the policy; returns when they do."""
        for link in links:
            for each, record in zip(link.records, self.memory.use([part.key for part in link.records]), strict=True):
                if record is not None:
                    self._put(each, record)
            for tier in self.tiers:  # block by block, or most would find the queue full
                await tier.idle.wait()

    async def run(self) -> None:
        """Write what waits, until cancelled. No store waits for another."""
        forever = asyncio.Event().wait()  # there may be no store
        await asyncio.gather(forever, *(tier.write() for tier in self.tiers))

    def states(self) -> tuple[CacheTier, ...]:
        """All there are, the nearest first."""
        return CacheTier("memory"), *(tier.state() for tier in self.tiers)

    async def close(self) -> None:
        """Let go of the stores; what waits to be written is lost."""
        await asyncio.gather(*(tier.close() for tier in self.tiers))

    def _used_again(self, records: Sequence[tuple[ChainedKey, Buffer | None]]) -> None:
        if self._write is not Write.BACK:
            for link, record in records:
                if record is not None:
                    self._put(link, record)

    def _evicted(self, key: bytes, record: Buffer, before: bytes | None) -> None:
        self._put(ChainedKey(key, before), record)

    def _put(self, link: ChainedKey, record: Buffer) -> None:
        for tier in self.tiers:
            tier.put(link, record)


def _soonest(held: Mapping[Tier, int], start: int, found: Found) -> Tier | None:
    """The store that saves the most time for the blocks from there on; None if computing them is sooner than any."""
    best, most_s = None, 0.0
    for tier, count in held.items():
        left = count - start
        saved_s = left * found.computing_s - tier.speed.seconds(left * found.size)
        if left > 0 and saved_s > most_s:
            best, most_s = tier, saved_s
    return best


def _opened(
    keys: Sequence[bytes],
    records: Sequence[Buffer | None],
    payload: Callable[[bytes, Buffer], memoryview],
    where: str,
) -> tuple[dict[bytes, memoryview], list[bytes]]:
    """The payloads of those that are whole, and the keys of the damaged ones, which are told."""
    whole, damaged = {}, []
    for key, record in zip(keys, records, strict=True):
        try:
            if record is not None:
                whole[key] = payload(key, record)
        except Damaged as error:
            log.warning("%s: a block is damaged, and forgotten: %s", where, error)
            damaged.append(key)
    return whole, damaged


def _leading(links: Sequence[ChainedKey], whole: Mapping[bytes, memoryview]) -> list[Payloads]:
    """Of the first links, up to one whose own record is missing."""
    there = takewhile(lambda link: link.key in whole, links)
    return [tuple(whole.get(record.key) for record in link.records) for link in there]
