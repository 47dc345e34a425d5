"""Writes sessions' blocks to one store at that store's pace: from memory, or else from the engine."""

import asyncio
from collections.abc import Iterator, Sequence
from itertools import groupby

from paceline.cache.prefixes.memory import MemoryTier
from paceline.cache.prefixes.tier import Tier
from paceline.verifier.tiers.chain import KeyedBlock, batches, links_of
from paceline.verifier.tiers.engine_cache import BlockRecords, EnginePrefix
from paceline.verifier.tiers.errors import losing_only_hits

MAX_QUEUED_SESSIONS = 256  # each keeps its tokens; the oldest is dropped, and written at its next use
READ_BYTES = 64 << 20  # from the engine at once, since each copy may wait for a step
WRITE_BYTES = 8 << 20  # in one call, which has a time limit even on a slow network


class Writer:
    def __init__(self, tier: Tier, memory: MemoryTier) -> None:
        self.is_idle = asyncio.Event()
        self.is_idle.set()
        self._tier = tier
        self._memory = memory
        self._queue: dict[EnginePrefix, list[KeyedBlock]] = {}
        self._has_work = asyncio.Event()

    def enqueue(self, prefix: EnginePrefix, blocks: Sequence[KeyedBlock]) -> None:
        self._queue.setdefault(prefix, []).extend(blocks)
        if len(self._queue) > MAX_QUEUED_SESSIONS:
            self._tier.counts.dropped += len(self._queue.pop(next(iter(self._queue))))
        self.is_idle.clear()
        self._has_work.set()

    def discard(self, prefix: EnginePrefix) -> None:
        self._queue.pop(prefix, None)

    async def run(self) -> None:
        while True:
            await self._has_work.wait()
            self._has_work.clear()
            while self._queue:
                prefix = next(iter(self._queue))
                await self.write(prefix, self._queue.pop(prefix))
                del prefix  # or it would keep a session's tokens while idle
            self.is_idle.set()

    async def write(self, prefix: EnginePrefix, blocks: Sequence[KeyedBlock]) -> None:
        """Write those that the store lacks: the full blocks up to the first that is lost, and then the checkpoints."""
        groups = prefix.chain.layout.groups
        with losing_only_hits():
            await self._tier.check([link.key for link in links_of(blocks)])
            for run in self._runs([keyed for keyed in blocks if not groups[keyed.block.group].reach]):
                if not await self._write_run(prefix, run):
                    break
            for run in self._runs([keyed for keyed in blocks if groups[keyed.block.group].reach]):
                await self._write_run(prefix, run)

    def _runs(self, blocks: Sequence[KeyedBlock]) -> Iterator[list[KeyedBlock]]:
        """Yield the blocks that are still wanted, in runs that are either all in memory or not at all."""
        for batch in batches(list(filter(self._is_wanted, blocks)), READ_BYTES):
            for _, run in groupby(filter(self._is_wanted, batch), self._is_in_memory):
                yield list(run)

    async def _write_run(self, prefix: EnginePrefix, blocks: Sequence[KeyedBlock]) -> bool:
        """Return whether none of them was lost."""
        links = links_of(blocks)
        if all(map(self._is_in_memory, blocks)):
            held = {link.key: self._memory.get(link.key) for link in links}
        else:
            held = {link.key: self._memory.allocate(link) for link in links}
            if None in held.values():
                return False
            await prefix.read([BlockRecords(block.block, [held[link.key] for link in block.links]) for block in blocks])
        filled = {key: record for key, record in held.items() if record is not None and record.is_filled}
        for batch in batches(blocks, WRITE_BYTES):
            await self._tier.write([filled[link.key] for link in links_of(batch) if link.key in filled])
        return all(block.last_key in filled for block in blocks)

    def _is_wanted(self, block: KeyedBlock) -> bool:
        return any(
            self._tier.wants(link.key) for link in block.links if not link.is_optional or link.key in self._memory
        )

    def _is_in_memory(self, block: KeyedBlock) -> bool:
        return self._memory.get(block.last_key) is not None
