"""One store below the memory tier: reads at the depth that suits it, and writes of what it lacks."""

import asyncio
import logging
import math
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import compress
from operator import not_

from paceline.cache.prefixes.blocks import KEY_BYTES, CorruptRecordError
from paceline.cache.prefixes.memory import MemoryTier
from paceline.cache.prefixes.read_speed import ReadSpeed
from paceline.cache.prefixes.record import Link, Record
from paceline.cache.prefixes.store import Store
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.workers import CacheTier

log = logging.getLogger(__name__)

RETRY_DELAYS_S = (0.25, 1.0)  # of a write that a working store refuses, as when it has stalled for a moment
PAUSE_S = 10.0  # after a write has been refused for good; the blocks that fall due meanwhile are skipped
CHECKED_KEYS = 32  # of a reused prefix that a store should have; if one is missing, all are checked
MAX_QUEUED_BYTES = 256 << 20  # of evicted records, which take up the arena until they are written
MEMORY_POLL_S = 0.005  # while transfers hold the whole arena


@dataclass(slots=True)
class TierCounts:
    """Cumulative record counters of a store. The field names are reported in status output and metrics."""

    read: int = 0
    damaged: int = 0
    declined: int = 0  # skipped because recomputing was faster
    late: int = 0  # timed out: recomputing would have finished
    written: int = 0
    refused: int = 0  # rejected by the store
    dropped: int = 0  # the queue was full


def total_bytes(links: Iterable[Link]) -> int:
    return sum(link.payload_bytes for link in links)


class Tier:
    """``max_tracked_keys`` is how many recently written keys it remembers. ``clock`` returns monotonic seconds."""

    def __init__(
        self, name: str, store: Store, memory: MemoryTier, max_tracked_keys: int, clock: Callable[[], float]
    ) -> None:
        self.name = name
        self.speed = ReadSpeed()
        self.counts = TierCounts()
        self.num_loads = 0  # that are reading from it
        self._store = store
        self._memory = memory
        self._clock = clock
        self._warn = RateLimitedLogger(log)
        self._read_ended = asyncio.Event()
        self._refused_at = -math.inf
        self._was_down = False  # at the last refused write
        self._took_last_write = False
        self._num_checks = 0
        self._written: OrderedDict[bytes, None] = OrderedDict()
        self._max_tracked_keys = max_tracked_keys
        self._damaged: set[bytes] = set()  # to be deleted
        self._queue: deque[Record] = deque()
        self._queued_bytes = 0
        self._has_work = asyncio.Event()
        self._writing = asyncio.Lock()

    def state(self) -> CacheTier:
        return self._store.state()

    async def close(self) -> None:
        """Close the store, discarding queued writes."""
        await self._guarded(self._store.close(), None)

    async def find(self, keys: Sequence[bytes]) -> set[bytes]:
        """Return those of the keys that it appears to have."""
        started = self._clock()
        known = self._written.keys() & keys
        is_present = await self._guarded(self._store.contains(keys), [False] * len(keys))
        self.speed.record_lookup(self._clock() - started)
        found = set(compress(keys, is_present)) - self._damaged
        for key in known - found:  # it has lost them, for example in a restart
            self._written.pop(key, None)
        return found

    async def read(self, links: Sequence[Link], limit_s: float) -> list[Record | None]:
        """Return verified records, or None for each that is missing or takes longer than ``limit_s``."""
        records = await self._allocate_in_turn(links, limit_s)
        if records is None:
            return [None] * len(links)
        found = list(compress(records, await self._fetch(records, limit_s)))
        if found and (damaged := await asyncio.to_thread(self._verify, found)):
            self.counts.damaged += len(damaged)
            self._damaged.update(damaged)
            for key in damaged:
                self._written.pop(key, None)
            self._has_work.set()
        for record in found:
            if record.is_filled:
                self.counts.read += 1
                self._mark_written(record.key)
        return [record if record.is_filled else None for record in records]

    async def check(self, keys: Sequence[bytes]) -> None:
        """Correct ``wants`` for these keys. The store may have lost ours, or been given them by another verifier."""
        known = [key for key in keys if key in self._written]
        stride = len(known) // CHECKED_KEYS + 1
        self._num_checks += 1  # so that each check samples other keys
        sample = known[self._num_checks % stride :: stride]
        found = await self.find([*sample, *(key for key in keys if key not in self._written)])
        if stride > 1 and not found.issuperset(sample):
            await self.find(known)
        for key in found:
            self._mark_written(key)
        if self._was_down and not self.state().trouble:
            self._was_down = False
            self._refused_at = -math.inf

    def wants(self, key: bytes) -> bool:
        """Return whether a record is worth preparing: it was not written recently, and no write just failed."""
        return key not in self._written and self._clock() >= self._refused_at + PAUSE_S

    async def write(self, records: Iterable[Record]) -> None:
        """Write those filled records that it wants, after the writes and deletions that came before."""
        async with self._writing:
            if damaged := list(self._damaged):
                await self._guarded(self._store.delete(damaged), None)
                self._damaged.difference_update(damaged)
            if not (wanted := [record for record in records if self.wants(record.key)]):
                return
            await asyncio.to_thread(_seal, wanted)
            refused = await self._put(wanted)
            for delay_s in RETRY_DELAYS_S if self._took_last_write else ():
                if refused:
                    await asyncio.sleep(delay_s)
                    refused = await self._put(refused)
            self._took_last_write = not refused
            if refused:
                self.counts.refused += len(refused)
                self._refused_at = self._clock()
                self._was_down = bool(self.state().trouble)

    def write_soon(self, record: Record) -> None:
        """Queue a write, unless the queue is full."""
        if not self.wants(record.key):
            return
        if self._queued_bytes + len(record.pages) > MAX_QUEUED_BYTES:
            self.counts.dropped += 1
            return
        self._queue.append(record)
        self._queued_bytes += len(record.pages)
        self._has_work.set()

    async def run(self) -> None:
        """Do the queued writes and deletions until cancelled."""
        # A store's first lookup starts its discovery and always misses, so spend it on a dummy key.
        await self._guarded(self._store.contains([bytes(KEY_BYTES)]), [])
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            await self.write_queued()

    async def write_queued(self) -> None:
        while self._queue:
            num_bytes = len(self._queue[0].pages)
            try:
                await self.write([self._queue.popleft()])
            finally:
                self._queued_bytes -= num_bytes
        await self.write(())  # for deletions, and for a write that another caller has begun

    async def _put(self, records: Sequence[Record]) -> list[Record]:
        """Return those that the store refused."""
        is_stored = await self._guarded(self._store.put(records), [False] * len(records))
        for record in compress(records, is_stored):
            self._mark_written(record.key)
            self.counts.written += 1
        return list(compress(records, map(not_, is_stored)))

    async def _allocate_in_turn(self, links: Sequence[Link], limit_s: float) -> list[Record] | None:
        """Wait until another read may start, and memory is free. Return None if a read times out meanwhile.

        The wait has its own limit, because the reads ahead may have a far longer one.
        """
        speed, num_late = self.speed, self.counts.late
        queue_s = self.num_loads * (speed.depth.value + 1) * speed.seconds(total_bytes(links))
        with suppress(TimeoutError):
            async with asyncio.timeout(queue_s + limit_s):
                while self.counts.late == num_late:
                    if speed.num_in_flight >= speed.depth.value:
                        await self._read_ended.wait()
                    elif records := self._allocate_all(links):
                        return records
                    else:
                        await asyncio.sleep(MEMORY_POLL_S)
        return None

    def _allocate_all(self, links: Sequence[Link]) -> list[Record] | None:
        records = list(filter(None, map(self._memory.allocate, links)))
        return records if len(records) == len(links) else None

    async def _fetch(self, records: Sequence[Record], limit_s: float) -> list[bool]:
        started = self._clock()
        mark = self.speed.start_read(started)
        is_found = [False] * len(records)
        try:
            # A name for the timeout would tie a cancelled task, this frame and the records' memory into a cycle.
            async with asyncio.timeout(limit_s):
                is_found = await self._guarded(self._store.fetch(records), is_found)
        except TimeoutError:
            self.counts.late += len(records)
        finally:
            expected = sum(len(record.data) for record in records)
            received = sum(len(record.data) for record in compress(records, is_found))
            self.speed.end_read(mark, self._clock(), received if 2 * received >= expected else 0)
            self._read_ended.set()
            self._read_ended.clear()
        seconds = self._clock() - started
        if 2 * received < expected and 2 * seconds > limit_s:  # a plain miss would have returned sooner
            self.speed.record_timeout(expected, seconds)
        return is_found

    def _verify(self, records: Sequence[Record]) -> list[bytes]:
        """Return the keys of the corrupt records."""
        damaged = []
        for record in records:
            try:
                record.verify()
            except CorruptRecordError as error:
                log.warning("%s: dropping a corrupt block: %s", self.name, error)
                damaged.append(record.key)
            record.source = self.name
        return damaged

    def _mark_written(self, key: bytes) -> None:
        self._written[key] = None
        if len(self._written) > self._max_tracked_keys:
            self._written.popitem(last=False)

    async def _guarded[T](self, operation: Awaitable[T], fallback: T) -> T:
        """Stores must not raise. If one does, fail only this operation, not the request or the process."""
        try:
            return await operation
        except Exception as error:  # noqa: BLE001  # logged
            self._warn("cache: %s: %r", self.name, error)
            return fallback


def _seal(records: Sequence[Record]) -> None:
    for record in records:
        record.seal()
