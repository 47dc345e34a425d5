"""Combines the cache tiers below one engine, and reads a prefix for as long as that is faster than computing it.

A record comes from memory, or else from the store that saves the most time, and then stays in memory. That choice is
made again for every batch. A store that is too slow is skipped, and probed in the background at growing intervals.
"""

import asyncio
import logging
import math
import time
from collections import Counter, deque
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from contextlib import aclosing
from dataclasses import asdict, dataclass, field
from enum import Enum
from itertools import takewhile
from typing import NamedTuple

from paceline.cache.prefixes.memory import MemoryTier
from paceline.cache.prefixes.record import MEMORY, Link, Record
from paceline.cache.prefixes.store import Store
from paceline.cache.prefixes.tier import Tier, total_bytes
from paceline.common.types.table_sizes import TRACKED_BLOCKS
from paceline.common.types.workers import CacheTier

log = logging.getLogger(__name__)

GRACE_FRACTION = 1 / 16  # a batch may overrun by this share of the total recompute time
MIN_READ_LIMIT_S = 0.1  # a GPU computes a block in a millisecond, which any pause of a thread exceeds
MAX_READ_LIMIT_S = 10.0
FIRST_PROBE_S = 0.02  # after a store is first declined; one slow sample is usually noise
MAX_PROBE_INTERVAL_S = 10.0
PROBE_BYTES = 128 << 20  # enough to try a greater depth
PROBE_DELAY_S = 0.02  # lets the request that was declined reach the engine first
PROBE_S = 0.5  # a probe starts no read after this long


class WritePolicy(Enum):
    THROUGH = "through"  # as soon as they are computed
    SELECTIVE = "selective"  # once they are likely to be used again
    BACK = "back"  # on eviction from memory


class Price(NamedTuple):
    """What computing a prefix would cost instead."""

    recompute_s: float
    slack_s: float = 0.0  # until the engine could begin; reading for this long is free
    is_indivisible: bool = False  # nothing is gained unless every record arrives


FREE = Price(0.0, math.inf)


@dataclass(slots=True)
class PrefixMatch:
    """The leading records of a lookup that the tiers appear to have."""

    links: Sequence[Link]
    price: Price
    recompute_byte_s: float
    free_until_s: float
    in_store: dict[Tier, set[bytes]] = field(default_factory=dict)  # keys, without those of optional records

    def gain_s(self, num_bytes: int, load_s: float, now: float) -> float:
        """Return the time that loading these bytes saves."""
        if self.price.is_indivisible:
            return self.price.recompute_s + max(0.0, self.free_until_s - now) - load_s
        return num_bytes * self.recompute_byte_s - load_s


class TenantUsage(NamedTuple):
    bytes: int  # in memory
    hits: int  # blocks that did not need computing


@dataclass(slots=True)
class _Probe:
    interval_s: float = FIRST_PROBE_S
    due_at: float = -math.inf
    task: asyncio.Task[None] | None = None


class TieredCache:
    """The memory tier and the stores below it. Use it from one event loop, with ``run`` in a background task.

    Args:
        stores: the stores by display name.
        max_tracked_keys: how many recently written keys each store remembers, to avoid duplicate writes.
        clock: returns monotonic seconds.

    Attributes:
        prompt_tokens: by where they came from: a tier's name, "engine" or "computed".
    """

    def __init__(
        self,
        memory: MemoryTier,
        stores: Mapping[str, Store],
        *,
        write: WritePolicy = WritePolicy.SELECTIVE,
        max_tracked_keys: int = TRACKED_BLOCKS,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.memory = memory
        self.tiers = [Tier(name, store, memory, max_tracked_keys, clock) for name, store in stores.items()]
        self.write_policy = write
        self.max_tracked_keys = max_tracked_keys
        self.unusable = ""  # why the engine cannot use any tier, for the status
        self.prompt_tokens: Counter[str] = Counter()
        self._clock = clock
        self._probes = {tier: _Probe() for tier in self.tiers}
        self._engine_hits = 0  # blocks found in the engine's own KV cache
        self._hits: Counter[str] = Counter()  # blocks, by tenant
        if write is WritePolicy.BACK:
            memory.evicted = self._write_soon

    def counters(self) -> dict[str, dict[str, int]]:
        """Return cumulative counters by tier, from the engine down, and the memory tier's size in bytes."""
        memory = {"bytes": self.memory.size, **asdict(self.memory.counts)}
        below = {tier.name: asdict(tier.counts) for tier in self.tiers}
        return {"engine": {"hits": self._engine_hits}, MEMORY: memory, **below}

    def tenants(self) -> dict[str, TenantUsage]:
        owners = self.memory.owners
        names = sorted(owners.keys() | self._hits.keys())
        return {name: TenantUsage(owners[name].bytes if name in owners else 0, self._hits[name]) for name in names}

    def states(self) -> tuple[CacheTier, ...]:
        """Return the state of every tier, nearest first."""
        if self.unusable:
            return tuple(CacheTier(name, "", self.unusable) for name in (MEMORY, *(tier.name for tier in self.tiers)))
        return CacheTier(MEMORY), *(tier.state() for tier in self.tiers)

    async def run(self) -> None:
        """Do the stores' background work until cancelled."""
        forever = asyncio.Event().wait()  # there may be no store
        await asyncio.gather(forever, *(tier.run() for tier in self.tiers))

    async def close(self) -> None:
        """Close the stores, discarding queued writes."""
        for probe in self._probes.values():
            if probe.task is not None:
                probe.task.cancel()
        await asyncio.gather(*(tier.close() for tier in self.tiers))

    def record_hits(self, owner: str, *, in_engine: int, loaded: int) -> None:
        """Count blocks that did not need computing."""
        self._engine_hits += in_engine
        self._hits[owner] += in_engine + loaded

    async def contains(self, keys: Sequence[bytes], limit_s: float) -> list[bool]:
        """Return whether each record is in memory, or in a store that can answer in time."""
        absent = [key for key in keys if self.memory.get(key) is None]
        queried = [tier for tier in self.tiers if absent and tier.speed.seconds(0) < limit_s]
        missing = set(absent).difference(*await asyncio.gather(*(tier.find(absent) for tier in queried)))
        return [key not in missing for key in keys]

    async def find(self, links: Sequence[Link], price: Price) -> PrefixMatch:
        """Return the leading records that are in memory or in a store that is worth reading. There may be none."""
        recompute_byte_s = price.recompute_s / max(1, total_bytes(links))
        found = PrefixMatch(links, price, recompute_byte_s, self._clock() + price.slack_s)
        if absent := [link for link in links if not link.is_optional and self.memory.get(link.key) is None]:
            queried = [tier for tier in self.tiers if self._is_worth_starting(tier, absent, found)]
            keys = [link.key for link in absent]
            for tier, held in zip(queried, await asyncio.gather(*(tier.find(keys) for tier in queried)), strict=True):
                own = [link for link in absent if link.key in held]
                if own and self._is_worth_starting(tier, own, found):
                    found.in_store[tier] = held
            missing = set(keys).difference(*found.in_store.values())
            found.links = list(takewhile(lambda link: link.key not in missing, links))
        return found

    async def read(self, found: PrefixMatch, owner: str) -> AsyncGenerator[list[Record | None]]:
        """Yield the matched records in batches, with None for an optional one that is missing.

        It stops at a record that has been lost, or is now faster to recompute.
        """
        links, start = found.links, 0
        while start < len(links):
            if records := self._from_memory(links[start:]):
                yield records
                self.memory.use([link.key for link in links[start : start + len(records)]])
                start += len(records)
                continue
            tier, end = self._best_store(found, start)
            if tier is None:
                return
            if (parent := links[start].parent) is not None:  # or its new children could not be protected
                self.memory.use([parent])
            async with aclosing(self._from_store(tier, links[start:end], found)) as batches:
                async for records in batches:
                    for link, record in zip(links[start : start + len(records)], records, strict=True):
                        if record is not None:
                            self.memory.put(link, record, owner, is_reused=True)
                    start += len(records)
                    yield records
            if start < end:
                del found.in_store[tier]
            else:
                self._probes[tier].interval_s = FIRST_PROBE_S

    def _from_memory(self, links: Sequence[Link]) -> list[Record | None]:
        records = _leading(links, (self.memory.get(link.key) for link in links))
        num_misses = records.count(None)
        self.memory.counts.hits += len(records) - num_misses
        self.memory.counts.misses += num_misses + (bool(records) and len(records) < len(links))
        return records

    def _best_store(self, found: PrefixMatch, start: int) -> tuple[Tier | None, int]:
        """Return the store that saves the most time from this record on, and the end of what it can supply."""
        best: tuple[Tier | None, int] = None, start
        best_gain_s = -math.inf
        for tier, keys in found.in_store.items():
            run = list(takewhile(lambda link: link.is_optional or link.key in keys, found.links[start:]))  # noqa: B023
            num_bytes = total_bytes(run)
            gain_s = found.gain_s(num_bytes, tier.speed.seconds(num_bytes), self._clock())
            if run and gain_s > best_gain_s:
                best, best_gain_s = (tier, start + len(run)), gain_s
        return best

    async def _from_store(
        self, tier: Tier, links: Sequence[Link], found: PrefixMatch
    ) -> AsyncGenerator[list[Record | None]]:
        """Keep one batch more under way than the store reads at once, so that checksums overlap with reading."""
        speed = tier.speed
        reads: deque[tuple[Sequence[Link], asyncio.Task[list[Record | None]]]] = deque()
        start, remaining_bytes = 0, total_bytes(links)
        tier.num_loads += 1
        try:
            while True:
                while start < len(links) and len(reads) <= (speed.depth.value if speed.is_measured else 0):
                    batch = _batch(links, start, speed.batch_bytes)
                    if not self._is_worth_reading(tier, remaining_bytes, total_bytes(batch), found):
                        break
                    reads.append((batch, asyncio.create_task(tier.read(batch, self._limit_s(tier, batch, found)))))
                    start += len(batch)
                    remaining_bytes -= total_bytes(batch)
                if not reads:
                    break
                batch, read = reads.popleft()
                if records := _leading(batch, iter(await read)):
                    yield records
                if len(records) < len(batch):
                    return
            if start < len(links):
                self._decline(tier, links[start:])
        finally:
            tier.num_loads -= 1
            for _, read in reads:
                read.cancel()

    def _is_worth_reading(
        self, tier: Tier, num_bytes: int, batch_bytes: int, found: PrefixMatch, num_loads: int = 1
    ) -> bool:
        now = self._clock()
        is_free = now + tier.speed.seconds(num_loads * batch_bytes) < found.free_until_s
        gain_s = found.gain_s(num_bytes, tier.speed.seconds(num_loads * num_bytes), now)
        return gain_s > 0 or (is_free and not found.price.is_indivisible)

    def _is_worth_starting(self, tier: Tier, links: Sequence[Link], found: PrefixMatch) -> bool:
        """A new load shares the store with those that have begun."""
        if self._is_worth_reading(tier, total_bytes(links), links[0].payload_bytes, found, 1 + tier.num_loads):
            return True
        self._decline(tier, links)
        return False

    def _limit_s(self, tier: Tier, batch: Sequence[Link], found: PrefixMatch) -> float:
        recompute_s = total_bytes(batch) * found.recompute_byte_s + GRACE_FRACTION * found.price.recompute_s
        limit_s = tier.speed.seconds(0) + recompute_s + max(0.0, found.free_until_s - self._clock())
        return min(max(limit_s, MIN_READ_LIMIT_S), MAX_READ_LIMIT_S)

    def _decline(self, tier: Tier, links: Sequence[Link]) -> None:
        tier.counts.declined += sum(not link.is_optional for link in links)
        log.debug("%s: %d records would take %.3g s", tier.name, len(links), tier.speed.seconds(total_bytes(links)))
        probe = self._probes[tier]
        if self._clock() >= probe.due_at and (probe.task is None or probe.task.done()) and not tier.num_loads:
            probe.task = asyncio.create_task(self._probe(tier, links), name=f"probe {tier.name}")

    async def _probe(self, tier: Tier, links: Sequence[Link]) -> None:
        """Read the start of a prefix that was declined, only to measure the store again."""
        await asyncio.sleep(PROBE_DELAY_S)
        probe = self._probes[tier]
        links = _batch(links, 0, PROBE_BYTES)
        keys = await tier.find([link.key for link in links])
        links = [link for link in links if link.key in keys]
        started, num_bytes = self._clock(), 0
        if links:
            async with aclosing(self._from_store(tier, links, PrefixMatch(links, FREE, 0.0, math.inf))) as batches:
                async for records in batches:
                    num_bytes += sum(len(record.data) for record in records if record is not None)
                    if self._clock() > started + PROBE_S:
                        break
        if num_bytes:
            tier.speed.record_probe(num_bytes, self._clock() - started)
            probe.interval_s = min(2 * probe.interval_s, MAX_PROBE_INTERVAL_S)
        probe.due_at = self._clock() + (probe.interval_s if links else FIRST_PROBE_S)

    def _write_soon(self, record: Record) -> None:
        for tier in self.tiers:
            tier.write_soon(record)


def _batch(links: Sequence[Link], start: int, max_bytes: int) -> Sequence[Link]:
    """Return at least one block: a record, and the optional ones after it."""
    end, num_bytes = start + 1, links[start].payload_bytes
    while end < len(links):
        num_bytes += links[end].payload_bytes
        if num_bytes > max_bytes and not links[end].is_optional:
            break
        end += 1
    return links[start:end]


def _leading(links: Sequence[Link], records: Iterator[Record | None]) -> list[Record | None]:
    """Return the records up to the first required one that is missing."""
    pairs = zip(links, records, strict=True)
    return [record for _, record in takewhile(lambda pair: pair[1] is not None or pair[0].is_optional, pairs)]
