"""The native engine's prefix cache, as the cache tiers see it.

Bookkeeping happens on the event loop. A copy is queued in the engine's thread at once, so it runs before any step that
could reuse its pages. A block may lack its context features, because a projector is new or a tier lost them. The
session still uses the KV data, and is served by a drafter that needs no features.
"""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import islice

from paceline.cache.prefixes.record import Record
from paceline.common.runtime.threads.compute import ComputeThread
from paceline.engine.kv_cache.block_layout import PIECE_BYTES, Block, BlockLayout, LayerGroup, Part, piece_sizes
from paceline.engine.kv_cache.blocks import Blocks
from paceline.engine.kv_cache.sizes import PAGE
from paceline.verifier.native.page_loads import PageLoad, page_layout
from paceline.verifier.native.whole_blocks import WholeBlockPrefix
from paceline.verifier.tiers.chain import Chain
from paceline.verifier.tiers.engine_cache import BlockRecords, Copied, LoadTarget, Residence

CHECKPOINTS = 1  # the group of recurrent states or sliding windows


class NativeBlockCache:
    """Implements ``EngineCache``. ``thread`` is the engine's."""

    reports_checkpoints = True

    def __init__(self, blocks: Blocks, thread: ComputeThread) -> None:
        self._blocks = blocks
        self._thread = thread
        self.layout = block_layout(blocks)

    def new_prefix(self, chain: Chain) -> NativePrefix:
        return NativePrefix(self._blocks, self._thread, chain)

    async def checkpoint_requests(self) -> None:
        """Every session keeps a checkpoint at its latest page."""


def block_layout(blocks: Blocks) -> BlockLayout:
    layout = page_layout(blocks, blocks.tokens, blocks.segments, blocks.facts)
    if blocks.checkpoints is None:
        return layout
    pool, memory = blocks.checkpoints
    sizes = piece_sizes(memory.slot_bytes)
    pieces = tuple(Part(f"state {index * PIECE_BYTES}", size) for index, size in enumerate(sizes))
    group = LayerGroup(PAGE, memory.slot_bytes, reach=pool.span * PAGE)
    return replace(layout, groups=(*layout.groups, group), parts=(*layout.parts, pieces))


class NativePrefix(PageLoad):
    """Implements ``EnginePrefix``."""

    async def look_up(self, *, after_loads: bool = False) -> Residence:
        return Residence(*self._count())

    async def checkpoints(self, limits: Sequence[int]) -> Sequence[int]:
        """The last one may be temporary, and lie after the place where the next prompt will differ."""
        assert self._blocks.checkpoints is not None
        pool, hashes = self._blocks.checkpoints.pool, self.chain.hashes(0, self.chain.end)
        counts = [pool.count_resumable(hashes[: limit // PAGE]) for limit in limits]
        earlier = (count for count in range(max(counts) - 1, 0, -1) if pool.is_kept(hashes[count - 1]))
        return [count * PAGE for count in (*counts, *islice(earlier, 1))]

    def other_layouts(self) -> Sequence[LoadTarget]:
        return [WholeBlockPrefix(self._blocks, self._thread, self.chain.ledger)] if self._blocks.whole else ()

    def read(self, blocks: Sequence[BlockRecords]) -> asyncio.Future[Copied]:
        copies = []
        for (group, end), records in blocks:
            if group == CHECKPOINTS:
                copies.append(partial(self._read_slot, self.chain.hash_at(end), records))
            elif found := self._blocks.find_resident(self.chain.hashes(end - self._blocks.tokens, end)):
                copies.append(partial(self._read_pages, *found, records))
            else:
                break

        def copy_all() -> Copied:
            started_s = time.perf_counter()
            return Copied(sum(copy() for copy in copies), time.perf_counter() - started_s)

        return self._thread.start(copy_all)

    def begin_load(self, blocks: Sequence[Block]) -> None:
        ends = [end for group, end in blocks if group != CHECKPOINTS]
        end = max(block.end for block in blocks)
        self._begin(ends[0] - self._blocks.tokens if ends else end, end)

    def _write_block(self, block: Block, records: Sequence[Record | None]) -> None:
        if block.group == CHECKPOINTS:
            assert self._blocks.checkpoints is not None
            pieces = [record.payload for record in records if record is not None]
            self._blocks.checkpoints.write(self.chain.hash_at(block.end), pieces)
        elif self._pending is not None:
            for segment, record in zip(self._blocks.segments, records, strict=True):
                if record is not None:
                    self._blocks.write(self._pending, block.end // self._blocks.tokens - 1, segment, record.payload)

    def _read_pages(self, pages: Sequence[int], present: Sequence[str], records: Sequence[Record | None]) -> bool:
        for segment, record in zip(self._blocks.segments, records, strict=True):
            if record is not None and segment in present:
                self._blocks.read(pages, segment, record.payload)
                record.is_filled = True
        return True

    def _read_slot(self, page_hash: bytes, records: Sequence[Record | None]) -> bool:
        """Only the engine's thread allocates slots, so they are looked up there."""
        assert self._blocks.checkpoints is not None
        pool, memory = self._blocks.checkpoints
        if (slot := pool.slot_of(page_hash)) is None:
            return False
        for index, record in enumerate(records):
            assert record is not None, "every piece is required"
            memory.read(slot, index * PIECE_BYTES, record.payload)
            record.is_filled = True
        return True
