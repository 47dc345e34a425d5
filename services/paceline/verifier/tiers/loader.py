"""Loads a new session's prefix into the engine, as far as that is faster than computing it.

    look up ─▶ wait for room, reading ahead into memory ─▶ read ─▶ the engine copies each batch while the next is read

After a restart, many sessions share a prefix. One loads it, and the others wait for at most its prefill time.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, aclosing, suppress
from dataclasses import dataclass, field
from functools import partial

from paceline.cache.prefixes.record import MEMORY, Record
from paceline.cache.prefixes.tiers import FREE, PrefixMatch, Price, TieredCache
from paceline.engine.kv_cache.block_layout import Block
from paceline.verifier.tiers.chain import Chain, KeyedBlock, batches, links_of
from paceline.verifier.tiers.engine_cache import BlockRecords, Copied, EnginePrefix, LoadTarget, Residence
from paceline.verifier.tiers.pricing import Pricing
from paceline.verifier.tiers.room import Room

WRITE_BYTES = 64 << 20  # gathered from the stores for one copy
READ_AHEAD_SHARE = 0.5  # of the memory tier, for the prefixes of the sessions that have waited longest
FIRST_CANDIDATES = 64  # positions at which a checkpoint is looked for; each further lookup tries twice as many


@dataclass(slots=True)
class LoadOutcome:
    end: int = 0  # of the prefix that the engine now has
    queued_s: float = 0.0
    tokens: Counter[str] = field(default_factory=Counter)  # that were loaded, by tier


class Loader:
    """``is_busy`` tells whether the engine has other sessions. ``before_load`` may save what a load would evict."""

    def __init__(
        self,
        tiers: TieredCache,
        pricing: Pricing,
        room: Room | None,
        *,
        is_busy: Callable[[], bool],
        before_load: Callable[[], None],
    ) -> None:
        self._tiers = tiers
        self._pricing = pricing
        self._room = room
        self._is_busy = is_busy
        self._before_load = before_load
        self._loading: dict[bytes, asyncio.Event] = {}  # by the hash of the first missing blocks; set at the end
        self._reading_ahead = asyncio.Lock()  # so that the prefixes are complete in the order of their arrival
        self._read_ahead_bytes = 0
        self._has_read_ahead_room = asyncio.Event()

    async def load(self, prefix: EnginePrefix, outcome: LoadOutcome) -> None:
        """``outcome`` is valid even after an error."""
        chain = prefix.chain
        if not chain.cacheable_end:
            return
        lookup = asyncio.create_task(prefix.look_up(), eager_start=True)  # another process hashes meanwhile
        chain.update()
        residence = await lookup
        if self._room is not None and not self._room.try_admit(prefix, residence):
            started_s = time.monotonic()
            reading = asyncio.create_task(self._read_ahead(chain, residence))
            try:
                await self._room.wait(prefix)
            finally:
                reading.cancel()
            outcome.queued_s = time.monotonic() - started_s
            residence = await prefix.look_up()
        residence = await self._after_other_loads(prefix, residence)
        self._tiers.record_hits(chain.tenant, in_engine=len(chain.full_blocks(0, residence.num_resident)), loaded=0)
        outcome.end = residence.num_resumable
        if outcome.end == chain.end:
            return
        first_hash = chain.hash_at(outcome.end + chain.layout.alignment)
        has_ended = self._loading[first_hash] = asyncio.Event()
        try:
            if not await self._load(prefix, residence, outcome) and chain.layout.has_checkpoints:
                await self._load(prefix, await prefix.look_up(after_loads=True), outcome)  # an earlier checkpoint
            for other in prefix.other_layouts() if self._tiers.tiers and outcome.end < chain.end else ():
                other.chain.update()
                await self._load(other, await other.look_up(), outcome)
        finally:
            has_ended.set()
            if self._loading.get(first_hash) is has_ended:
                del self._loading[first_hash]

    async def _read_ahead(self, chain: Chain, residence: Residence) -> None:
        """Prefetch a waiting session's blocks into host memory, and hold its share of that budget until cancelled."""
        if not self._tiers.tiers or residence.num_resumable == chain.end:
            return
        # From the start, because the memory tier keeps no block without those before it.
        max_bytes = int(READ_AHEAD_SHARE * self._tiers.memory.budget)
        blocks = next(batches(chain.full_blocks(0, chain.end), max_bytes), ())
        if not 0 < (num_bytes := sum(block.num_bytes for block in blocks)) <= max_bytes:
            return
        with ExitStack() as reservation:
            async with self._reading_ahead:
                while self._read_ahead_bytes + num_bytes > max_bytes:
                    self._has_read_ahead_room.clear()
                    await self._has_read_ahead_room.wait()
                self._read_ahead_bytes += num_bytes
                reservation.callback(self._end_read_ahead, num_bytes)
                await self._read_into_memory(blocks, chain.tenant)
            await asyncio.Event().wait()

    def _end_read_ahead(self, num_bytes: int) -> None:
        self._read_ahead_bytes -= num_bytes
        self._has_read_ahead_room.set()

    async def _read_into_memory(self, blocks: Sequence[KeyedBlock], tenant: str) -> None:
        found = await self._tiers.find(links_of(blocks), FREE)
        async with aclosing(self._tiers.read(found, tenant)) as reading:
            async for records in reading:
                if not any(record and record.key in self._tiers.memory for record in records):  # as at a quota
                    return

    async def _after_other_loads(self, prefix: LoadTarget, residence: Residence) -> Residence:
        chain = prefix.chain
        with suppress(TimeoutError):
            async with asyncio.timeout(self._pricing.prefill_s(residence.num_resumable, chain.end)):
                while (end := residence.num_resumable + chain.layout.alignment) <= chain.end and (
                    other_load := self._loading.get(chain.hash_at(end))
                ):
                    await other_load.wait()
                    residence = await prefix.look_up(after_loads=True)
        return residence

    async def _load(self, target: LoadTarget, residence: Residence, outcome: LoadOutcome) -> bool:
        """Return False if a block that was to be loaded did not arrive."""
        chain = target.chain
        blocks, found = await self._find(chain, residence)
        if not blocks:
            return True
        start, end = residence.num_resumable, max(keyed.block.end for keyed in blocks)
        copy_s = self._pricing.copy_s(sum(block.num_bytes for block in blocks), is_busy=self._is_busy())
        if copy_s > self._pricing.prefill_s(start, end):
            return True
        sources: Counter[str] = Counter()  # bytes
        self._before_load()
        target.begin_load([keyed.block for keyed in blocks])
        try:
            await self._write_all(target, blocks, found, sources)
        finally:
            finished = target.finish_load()
        num_loaded = await asyncio.shield(finished)
        self._tiers.record_hits(chain.tenant, in_engine=0, loaded=num_loaded)
        if num_loaded < len(blocks):
            end = start if found.price.is_indivisible else chain.align(blocks[num_loaded].block.end - 1)
        if end > outcome.end:
            for name, num_bytes in sources.items():
                outcome.tokens[name] += round((end - outcome.end) * num_bytes / sources.total())
            outcome.end = end
        return num_loaded == len(blocks)

    async def _find(self, chain: Chain, residence: Residence) -> tuple[Sequence[KeyedBlock], PrefixMatch]:
        """Return the blocks to load. If the model has checkpoints, they end with one, or they would be of no use."""
        start, resident = residence.num_resumable, residence.num_resident
        blocks = chain.full_blocks(resident, chain.end)
        found = await self._tiers.find(links_of(blocks), self._price(resident, chain.end))
        count = _count_complete(blocks, len(found.links))
        end = chain.end if count == len(blocks) else chain.align(blocks[count].block.end - 1)
        if not chain.layout.has_checkpoints:
            return chain.full_blocks(resident, end), found
        if not (position := await self._find_checkpoint(chain, start, end)):
            return (), found
        blocks = [*chain.full_blocks(resident, position), *chain.checkpoint(position)]
        links = links_of(blocks)
        found = await self._tiers.find(links, self._price(start, position)._replace(is_indivisible=True))
        return blocks if len(found.links) == len(links) else (), found

    def _price(self, start: int, end: int) -> Price:
        return Price(self._pricing.prefill_s(start, end), self._pricing.backlog_s(time.monotonic()))

    async def _find_checkpoint(self, chain: Chain, start: int, end: int) -> int:
        """Return the last position after ``start`` and up to ``end`` that the tiers have a checkpoint for, or 0.

        It asks only for the group that needs the most blocks, since the others are stored with it.
        """
        groups = chain.layout.groups
        index = max(range(len(groups)), key=lambda index: groups[index].reach)
        size, _, reach = groups[index]
        remaining, count = range(end, start, -chain.layout.alignment), FIRST_CANDIDATES
        while positions := remaining[:count]:
            ends = range(positions[0], max(0, positions[-1] - reach), -size)
            keys = [chain.checkpoint_block(Block(index, block_end)).last_key for block_end in ends]
            found = await self._tiers.contains(keys, self._pricing.prefill_s(start, positions[0]))
            position = positions[0]
            for block_end, is_present in zip(ends, found, strict=True):
                if not is_present and position - reach < block_end <= position:
                    position = chain.align(block_end - 1)
            if position in positions:
                return position
            remaining, count = remaining[count:], 2 * count
        return 0

    async def _write_all(
        self, target: LoadTarget, blocks: Sequence[KeyedBlock], found: PrefixMatch, sources: Counter[str]
    ) -> None:
        """Start the copies without waiting for them, and add their bytes to ``sources``."""
        arrived: list[Record | None] = []
        has_failed = False

        def on_written(num_bytes: int, write: asyncio.Future[Copied]) -> None:
            nonlocal has_failed
            if write.cancelled() or write.exception() or not write.result().num_blocks:
                has_failed = True
            else:
                self._pricing.record_copy(num_bytes, write.result().seconds)

        def write_arrived() -> None:
            nonlocal blocks
            count = _count_complete(blocks, len(arrived))
            batch, blocks = blocks[:count], blocks[count:]
            records = iter(arrived)
            filled = [BlockRecords(keyed.block, [next(records) for _ in keyed.links]) for keyed in batch]
            arrived[:] = records
            for record in (record for block in filled for record in block.records if record is not None):
                sources[record.source] += len(record.data)
                record.source = MEMORY  # for its next use
            if filled:
                target.write(filled).add_done_callback(partial(on_written, sum(block.num_bytes for block in batch)))

        async with aclosing(self._tiers.read(found, target.chain.tenant)) as reading:
            async for records in reading:
                arrived += records
                if has_failed:
                    return
                if sum(len(record.data) for record in arrived if record is not None) >= WRITE_BYTES:
                    write_arrived()
        write_arrived()


def _count_complete(blocks: Sequence[KeyedBlock], num_records: int) -> int:
    """Return how many leading blocks so many records fill."""
    for index, block in enumerate(blocks):
        num_records -= len(block.links)
        if num_records < 0:
            return index
    return len(blocks)
