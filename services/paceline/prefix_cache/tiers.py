"""Combines the cache tiers below one engine, and decides per block whether to load or recompute it.

    write: computed block ─▶ memory ─▶ every store, according to the write policy
    read:  memory, then the store that saves the most time ─▶ the engine, and memory

The store is chosen again after each batch, from its recent latency. An unmeasured store is assumed to be fast. One that
is slower than recomputing is skipped, and probed with background reads, at intervals that grow to RETRY_S.

Engine steps never wait for writes. Each store has a bounded write queue; overflow is dropped and counted.
"""

import asyncio
import logging
import math
import time
from collections import Counter, OrderedDict, deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from enum import Enum
from itertools import takewhile
from typing import NamedTuple

from paceline.prefix_cache.blocks import KEY_BYTES, Buffer, CorruptRecordError, unchecked_payload, unseal
from paceline.prefix_cache.memory import MemoryTier
from paceline.prefix_cache.store import Store
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.types.table_sizes import TRACKED_BLOCKS
from paceline.types.workers import CacheTier

log = logging.getLogger(__name__)

STORE_BATCH = 4  # blocks per fetch, ramping up from 1, so that loading overlaps with use
MEMORY_BATCH = 16  # blocks per batch from memory; the engine is blocked during each
INITIAL_ROUND_TRIP_S = 0.002  # assumed until a store is measured
INITIAL_BYTE_S = 2e-9
GRACE_FRACTION = 1 / 16  # a batch may overrun by this share of the total recompute time
SETTLING_S = 0.5  # a store must be slow for about this long before its estimate follows
MIN_FETCH_LIMIT_S = 0.1  # a GPU computes a block in a millisecond, which any pause of a thread exceeds
FIRST_RETRY_S = 0.02  # until the first probe of a slow store; one slow sample is usually noise
RETRY_S = 10.0
CHECKED_KEYS = 32  # of a reused prefix that a store should have; if one is missing, all are checked


class WritePolicy(Enum):
    THROUGH = "through"  # as soon as they are computed
    SELECTIVE = "selective"  # on their second use
    BACK = "back"  # on eviction from memory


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


class ChainedKey(NamedTuple):
    """One link of a prefix chain: a block's key and its parent's."""

    key: bytes
    parent: bytes | None
    companions: tuple[bytes, ...] = ()  # optional companion records, read together with the block

    @property
    def records(self) -> tuple[ChainedKey, ...]:
        """This key followed by its companions, which have it as their parent."""
        return (self, *(ChainedKey(key, self.key) for key in self.companions))


Payloads = tuple[memoryview | None, ...]
"""The payloads of ``ChainedKey.records``. The first is never None."""


class LatencyModel:
    """Estimates a store's read time as a round trip plus a cost per byte."""

    def __init__(self) -> None:
        self._round_trip_s: float | None = None
        self._byte_s: float | None = None

    def seconds(self, size: float) -> float:
        round_trip_s = INITIAL_ROUND_TRIP_S if self._round_trip_s is None else self._round_trip_s
        return round_trip_s + size * (INITIAL_BYTE_S if self._byte_s is None else self._byte_s)

    def record_lookup(self, seconds: float) -> None:
        self._round_trip_s = _update_estimate(self._round_trip_s, seconds, seconds)

    def record_fetch(self, size: float, seconds: float) -> None:
        """Record a completed fetch of ``size`` bytes.

        The round trip is subtracted because later fetches may amortise it differently. Its actual duration is unknown,
        so a minimum share of the time always counts as transfer.
        """
        transfer_s = max(seconds - (self._round_trip_s or 0.0), seconds / STORE_BATCH)
        self._byte_s = _update_estimate(self._byte_s, transfer_s / max(1.0, size), seconds)

    def record_timeout(self, size: float, seconds: float) -> None:
        """Record a fetch abandoned after ``seconds``, assuming it would have taken twice as long."""
        self._byte_s = 2 * seconds / max(1.0, size)


def _update_estimate(estimate: float | None, sample: float, seconds: float) -> float:
    """Adopt a faster sample in full, since noise only adds delay. A slower one counts by the ``seconds`` it took."""
    if estimate is None or sample < estimate:
        return sample
    return estimate + (sample - estimate) * min(0.5, seconds / SETTLING_S)


class Tier:
    """A store with its latency estimate and a write queue of at most ``max_queued_bytes``."""

    def __init__(
        self, name: str, store: Store, max_queued_bytes: int, max_tracked_keys: int, clock: Callable[[], float]
    ) -> None:
        self.name = name
        self.latency = LatencyModel()
        self.counts = TierCounts()
        self._store = store
        self._clock = clock
        self._warn = RateLimitedLogger(log)
        self._measured_at = -math.inf
        self._probe_after_s = FIRST_RETRY_S
        self._refused_at = -math.inf
        self._was_down = False  # at the last refused write
        self._num_checks = 0
        self._measuring: asyncio.Task[None] | None = None
        self._written: OrderedDict[bytes, None] = OrderedDict()  # recently written, or queued
        self._max_tracked_keys = max_tracked_keys
        self._queue: deque[tuple[ChainedKey, Buffer | None]] = deque()  # None means delete
        self._writing = b""  # the key that has left the queue, and is being written or deleted
        self._queued_bytes = 0
        self._max_queued_bytes = max_queued_bytes
        self._work = asyncio.Event()
        self.idle = asyncio.Event()  # set when no record is queued

    def state(self) -> CacheTier:
        return self._store.state()

    async def close(self) -> None:
        """Close the store, discarding queued writes."""
        if self._measuring is not None:
            self._measuring.cancel()
        await self._guarded(self._store.close(), None)

    async def match_prefix(self, keys: Sequence[bytes]) -> int:
        started = self._clock()
        found = await self.contains(keys)
        self.latency.record_lookup(self._clock() - started)
        return [*found, False].index(False)

    async def contains(self, keys: Sequence[bytes]) -> list[bool]:
        return await self._guarded(self._store.contains(keys), [False] * len(keys))

    async def check(self, keys: Sequence[bytes]) -> None:
        """Learn which of these records the store has. It may have lost ours, or been given them by another verifier."""
        queued = {link.key for link, _ in self._queue} | {self._writing}
        keys = [key for key in keys if key not in queued]
        known = [key for key in keys if key in self._written]
        stride = len(known) // CHECKED_KEYS + 1
        self._num_checks += 1  # so that each check samples other keys
        sample = known[self._num_checks % stride :: stride]
        unknown = [key for key in keys if key not in self._written]
        if not (await self._correct([*sample, *unknown])).isdisjoint(sample) and stride > 1:
            await self._correct(known)
        if self._was_down and not self.state().trouble:
            self._was_down = False
            self._refused_at = -math.inf

    async def _correct(self, keys: Sequence[bytes]) -> set[bytes]:
        """Return the missing keys. One that has been queued meanwhile still counts as written."""
        known = self._written.keys() & keys
        missing = set()
        for key, is_present in zip(keys, await self.contains(keys), strict=True):
            if is_present:
                self.mark_written(key)
            else:
                missing.add(key)
        self.mark_absent(missing & known)
        return missing

    async def fetch(self, keys: Sequence[bytes], size: float, limit_s: float) -> Sequence[Buffer | None]:
        """Fetch records expected to total ``size`` bytes, giving up after ``limit_s``."""
        started = self._measured_at = self._clock()
        records: Sequence[Buffer | None] = [None] * len(keys)
        try:
            async with asyncio.timeout(limit_s):
                records = await self._guarded(self._store.fetch(keys), records)
        except TimeoutError:
            self.counts.late += len(keys)
        seconds, received_bytes = self._clock() - started, sum(len(record) for record in records if record is not None)
        if 2 * received_bytes >= size:
            self.latency.record_fetch(received_bytes, seconds)
        elif 2 * seconds > limit_s:  # a timeout: a plain miss would have returned sooner
            self.latency.record_timeout(size, seconds)
        return records

    def decline(self, links: Sequence[ChainedKey], size: float) -> None:
        """Count blocks of ``size`` bytes each as faster to recompute, and probe the store if a probe is due."""
        self.counts.declined += len(links)
        load_s = self.latency.seconds(len(links) * size)
        log.debug("%s: recomputing %d blocks; loading them would take %.3g s", self.name, len(links), load_s)
        is_due = self._clock() >= self._measured_at + self._probe_after_s
        if is_due and (self._measuring is None or self._measuring.done()):
            self._measuring = asyncio.create_task(self._measure(links[0].key, size), name=f"measure {self.name}")

    def record_useful_load(self) -> None:
        self._probe_after_s = FIRST_RETRY_S

    async def _measure(self, key: bytes, size: float) -> None:
        if await self.match_prefix([key]):
            await self.fetch([key], size, RETRY_S)
            self._probe_after_s = min(2 * self._probe_after_s, RETRY_S)

    def enqueue_delete(self, keys: Iterable[bytes]) -> None:
        """Queue deletions, which run before any later write of the same keys."""
        for key in keys:
            self.mark_absent([key])
            self._queue.append((ChainedKey(key, None), None))
        self._work.set()

    def wants(self, key: bytes) -> bool:
        """Return whether a record is worth preparing: it was not written recently, and no write just failed."""
        return key not in self._written and self._clock() >= self._refused_at + RETRY_S

    def enqueue_write(self, link: ChainedKey, record: Buffer) -> None:
        """Queue a write, unless the record was written recently or the queue is full."""
        if link.key in self._written:
            return
        if self._queued_bytes + len(record) > self._max_queued_bytes:
            self.counts.dropped += 1
            return
        self.mark_written(link.key)
        self._queue.append((link, record))
        self._queued_bytes += len(record)
        self.idle.clear()
        self._work.set()

    async def wait_for_room(self, num_bytes: int) -> None:
        if self._queued_bytes + num_bytes > self._max_queued_bytes:
            await self.idle.wait()

    async def write(self) -> None:
        """Drain the write queue until cancelled."""
        # A store's first lookup starts its discovery and always misses, so spend it on a dummy key.
        await self.contains([bytes(KEY_BYTES)])
        while True:
            while self._queue:
                link, record = self._queue.popleft()
                self._writing = link.key
                if record is None:
                    await self._guarded(self._store.delete([link.key]), None)
                    continue
                if await self._guarded(self._store.put(link.key, (record,), link.parent), False):
                    self.counts.written += 1
                else:
                    self.counts.refused += 1
                    self._refused_at = self._clock()
                    self._was_down = bool(self.state().trouble)
                    self.mark_absent([link.key])
                self._queued_bytes -= len(record)
            self._writing = b""
            self._work.clear()
            self.idle.set()
            await self._work.wait()

    def mark_written(self, key: bytes) -> None:
        self._written[key] = None
        if len(self._written) > self._max_tracked_keys:
            self._written.popitem(last=False)

    def mark_absent(self, keys: Iterable[bytes]) -> None:
        """Mark records as absent, so that they can be written again."""
        for key in keys:
            self._written.pop(key, None)

    async def _guarded[T](self, operation: Awaitable[T], fallback: T) -> T:
        """Stores must not raise. If one does, fail only this operation, not the request or the process."""
        try:
            return await operation
        except Exception as error:  # noqa: BLE001  # logged
            self._warn("cache: %s: %r", self.name, error)
            return fallback


@dataclass(frozen=True, slots=True)
class PrefixMatch:
    """The leading blocks of a lookup that are faster to load than to recompute."""

    links: Sequence[ChainedKey]
    num_in_memory: int  # leading blocks that are in memory
    num_in_store: Mapping[Tier, int]  # per store, how many of the following blocks it holds
    size: float  # bytes per block, including companions
    recompute_s: float  # recompute time per block


class TenantUsage(NamedTuple):
    bytes: int  # in memory
    hits: int  # blocks that did not need computing


class TieredCache:
    """The memory tier and the stores below it. Use it from one event loop, with ``run`` in a background task.

    Args:
        stores: the stores by display name.
        max_queued_bytes: the capacity of each store's write queue.
        max_tracked_keys: how many recently written keys each store remembers, to avoid duplicate writes.
        clock: returns monotonic seconds.
    """

    def __init__(
        self,
        memory: MemoryTier,
        stores: Mapping[str, Store],
        *,
        write: WritePolicy = WritePolicy.SELECTIVE,
        max_queued_bytes: int = 256 << 20,
        max_tracked_keys: int = TRACKED_BLOCKS,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.memory = memory
        self.tiers = [Tier(name, store, max_queued_bytes, max_tracked_keys, clock) for name, store in stores.items()]
        self.write_policy = write
        self.max_queued_bytes = max_queued_bytes
        self.unusable = ""  # why the engine cannot use any tier, for the status
        self._engine_hits = 0  # blocks found in the engine's own KV cache
        self._hits: Counter[str] = Counter()  # blocks, by tenant
        if write is WritePolicy.BACK:
            memory.evicted = self._on_evicted

    def counters(self) -> dict[str, dict[str, int]]:
        """Return cumulative counters by tier, from the engine down, and the memory tier's size in bytes."""
        memory = {"bytes": self.memory.size, **asdict(self.memory.counts)}
        below = {tier.name: asdict(tier.counts) for tier in self.tiers}
        return {"engine": {"hits": self._engine_hits}, "memory": memory, **below}

    def tenants(self) -> dict[str, TenantUsage]:
        owners = self.memory.owners
        names = sorted(owners.keys() | self._hits.keys())
        return {name: TenantUsage(owners[name].bytes if name in owners else 0, self._hits[name]) for name in names}

    async def find(self, links: Sequence[ChainedKey], *, size: int, recompute_s: float) -> PrefixMatch | None:
        """Return the leading blocks that are faster to load than to recompute, or None if there are none.

        Args:
            links: the blocks in prefix order.
            size: their total size in bytes.
            recompute_s: the time to recompute all of them.
        """
        num_in_memory = self.memory.match_prefix([link.key for link in links])
        block_bytes, block_compute_s = size / len(links), recompute_s / len(links)
        num_in_store = (
            await self._match_stores(links[num_in_memory:], block_bytes, block_compute_s)
            if num_in_memory < len(links)
            else {}
        )
        count = num_in_memory + max(num_in_store.values(), default=0)
        return PrefixMatch(links[:count], num_in_memory, num_in_store, block_bytes, block_compute_s) if count else None

    async def contains(self, keys: Sequence[bytes]) -> list[bool]:
        """Return whether any tier has each record."""
        in_stores = await asyncio.gather(*(tier.contains(keys) for tier in self.tiers))
        return [key in self.memory or any(found) for key, *found in zip(keys, *in_stores, strict=True)]

    async def read(self, found: PrefixMatch, owner: str) -> AsyncGenerator[list[Payloads]]:
        """Yield the matched payloads in batches, stopping at a block that is missing or now faster to recompute."""
        count = 0
        for payloads in self._from_memory(found.links[: found.num_in_memory]):
            count += len(payloads)
            self._hits[owner] += len(payloads)
            yield payloads
        if count == found.num_in_memory:
            async for payloads in self._from_stores(found, owner):
                self._hits[owner] += len(payloads)
                yield payloads

    def _from_memory(self, links: Sequence[ChainedKey]) -> Iterator[list[Payloads]]:
        for start in range(0, len(links), MEMORY_BATCH):
            batch_links = links[start : start + MEMORY_BATCH]
            parts = [record for link in batch_links for record in link.records]
            keys = [record.key for record in parts]
            records = self.memory.fetch(keys)
            valid, corrupt = _verify_records(keys, records, unchecked_payload, "memory")
            self.memory.delete(corrupt)
            loaded = _leading_payloads(batch_links, valid)
            if loaded:
                yield loaded
            self._on_reuse([(part, record) for part, record in zip(parts, records, strict=True) if part.key in valid])
            if len(loaded) < len(batch_links):
                return

    async def _from_stores(self, found: PrefixMatch, owner: str) -> AsyncGenerator[list[Payloads]]:
        """Choose a store per batch, so that a slow one costs one batch and others can supply what it lost."""
        links, num_in_store = found.links[found.num_in_memory :], dict(found.num_in_store)
        end, batch = 0, 1
        while (tier := _fastest_tier(num_in_store, end, found)) is not None:
            batch_links = links[end : min(end + batch, num_in_store[tier])]
            batch = min(2 * batch, STORE_BATCH)
            parts = [record for link in batch_links for record in link.records]
            keys = [record.key for record in parts]
            limit_s = tier.latency.seconds(0) + (len(batch_links) + GRACE_FRACTION * len(links)) * found.recompute_s
            records = await tier.fetch(keys, len(batch_links) * found.size, max(limit_s, MIN_FETCH_LIMIT_S))
            valid, corrupt = _verify_records(keys, records, unseal, tier.name)
            tier.counts.read += len(valid)
            loaded = _leading_payloads(batch_links, valid)
            end += len(loaded)
            if len(loaded) < len(batch_links):
                num_in_store[tier] = end
            if loaded:
                yield loaded
            for part, record in zip(parts, records, strict=True):
                if record is not None and part.key in valid:
                    tier.mark_written(part.key)
                    self.memory.put(part.key, (bytes(record),), part.parent, owner=owner)
            if corrupt:
                tier.counts.damaged += len(corrupt)
                tier.enqueue_delete(corrupt)
        for tier, count in num_in_store.items():
            if count > end:
                tier.decline(links[end:count], found.size)
            elif count == len(links):
                tier.record_useful_load()

    async def _match_stores(self, links: Sequence[ChainedKey], size: float, recompute_s: float) -> dict[Tier, int]:
        """Return the matched prefix length of each store that is faster than recomputing.

        ``size`` and ``recompute_s`` are per block. A store that would be too slow even with every block is not queried.
        """
        keys, total_compute_s = [link.key for link in links], len(links) * recompute_s
        queried = [tier for tier in self.tiers if tier.latency.seconds(len(links) * size) < total_compute_s]
        counts = dict(zip(queried, await asyncio.gather(*(tier.match_prefix(keys) for tier in queried)), strict=True))
        num_in_store = {}
        for tier in self.tiers:
            count = counts.get(tier, len(links))
            for link in links[count:]:  # it may have lost them, for example in a restart
                tier.mark_absent(record.key for record in link.records)
            if count * recompute_s > tier.latency.seconds(count * size):
                num_in_store[tier] = count
            elif count:
                tier.decline(links[:count], size)
        return num_in_store

    def put(self, link: ChainedKey, record: Buffer, owner: str, *, write_through: bool = False) -> None:
        """Add a computed block. ``write_through`` overrides the write policy."""
        policy = WritePolicy.THROUGH if write_through else self.write_policy
        stored = self.memory.put(link.key, (record,), link.parent, owner=owner)
        if policy is WritePolicy.THROUGH or (policy is WritePolicy.BACK and not stored):
            self._write_to_stores(link, record)

    def record_engine_hit(self, links: Sequence[ChainedKey], owner: str) -> None:
        """Record a hit on blocks that were still in the engine's KV cache."""
        self._engine_hits += len(links)
        self._hits[owner] += len(links)
        parts = [record for link in links for record in link.records]
        self._on_reuse(list(zip(parts, self.memory.use([record.key for record in parts]), strict=True)))

    async def write_out(self, links: Sequence[ChainedKey]) -> None:
        """Write these blocks from memory to the stores regardless of the write policy, and wait for the writes."""
        for link in links:
            for member, record in zip(link.records, self.memory.use([part.key for part in link.records]), strict=True):
                if record is not None:
                    self._write_to_stores(member, record)
            await self.wait_for_writes()  # after each block, or the queues would overflow

    async def wait_for_writes(self) -> None:
        for tier in self.tiers:
            await tier.idle.wait()

    async def wait_for_room(self, num_bytes: int) -> None:
        """Return once the stores' queues can take this much, or are empty."""
        for tier in self.tiers:
            await tier.wait_for_room(num_bytes)

    async def check(self, links: Sequence[ChainedKey]) -> None:
        """Make ``stores_want`` true for those of these blocks that a store has lost."""
        keys = [key for link in links for key in (link.key, *link.companions)]
        await asyncio.gather(*(tier.check(keys) for tier in self.tiers))

    def stores_want(self, link: ChainedKey) -> bool:
        return any(tier.wants(link.key) for tier in self.tiers)

    async def run(self) -> None:
        """Drain the stores' write queues independently until cancelled."""
        forever = asyncio.Event().wait()  # there may be no store
        await asyncio.gather(forever, *(tier.write() for tier in self.tiers))

    def states(self) -> tuple[CacheTier, ...]:
        """Return the state of every tier, nearest first."""
        if self.unusable:
            return tuple(CacheTier(name, "", self.unusable) for name in ("memory", *(tier.name for tier in self.tiers)))
        return CacheTier("memory"), *(tier.state() for tier in self.tiers)

    async def close(self) -> None:
        """Close the stores, discarding queued writes."""
        await asyncio.gather(*(tier.close() for tier in self.tiers))

    def _on_reuse(self, records: Sequence[tuple[ChainedKey, Buffer | None]]) -> None:
        if self.write_policy is not WritePolicy.BACK:
            for link, record in records:
                if record is not None:
                    self._write_to_stores(link, record)

    def _on_evicted(self, key: bytes, record: Buffer, parent: bytes | None) -> None:
        self._write_to_stores(ChainedKey(key, parent), record)

    def _write_to_stores(self, link: ChainedKey, record: Buffer) -> None:
        for tier in self.tiers:
            tier.enqueue_write(link, record)


def _fastest_tier(num_in_store: Mapping[Tier, int], start: int, found: PrefixMatch) -> Tier | None:
    """Return the store that saves the most time from block ``start`` on, or None if recomputing is fastest."""
    best, best_saved_s = None, 0.0
    for tier, count in num_in_store.items():
        remaining = count - start
        saved_s = remaining * found.recompute_s - tier.latency.seconds(remaining * found.size)
        if remaining > 0 and saved_s > best_saved_s:
            best, best_saved_s = tier, saved_s
    return best


def _verify_records(
    keys: Sequence[bytes],
    records: Sequence[Buffer | None],
    payload: Callable[[bytes, Buffer], memoryview],
    tier_name: str,
) -> tuple[dict[bytes, memoryview], list[bytes]]:
    """Return the valid payloads by key and the keys of the corrupt records, which are logged."""
    valid, corrupt = {}, []
    for key, record in zip(keys, records, strict=True):
        try:
            if record is not None:
                valid[key] = payload(key, record)
        except CorruptRecordError as error:
            log.warning("%s: dropping a corrupt block: %s", tier_name, error)
            corrupt.append(key)
    return valid, corrupt


def _leading_payloads(links: Sequence[ChainedKey], valid: Mapping[bytes, memoryview]) -> list[Payloads]:
    """Return the payloads of the leading blocks, up to the first whose main record is missing."""
    present = takewhile(lambda link: link.key in valid, links)
    return [tuple(valid.get(record.key) for record in link.records) for link in present]
