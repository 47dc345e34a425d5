"""The part of a load into the native engine that does not depend on the layout in which its blocks were stored."""

import asyncio
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from functools import partial

from paceline.cache.prefixes.blocks import make_layout_digest
from paceline.cache.prefixes.record import Record
from paceline.common.runtime.threads.compute import ComputeThread
from paceline.engine.kv_cache.block_layout import Block, BlockLayout, LayerGroup, Part
from paceline.engine.kv_cache.blocks import KV, Blocks
from paceline.engine.kv_cache.pages import PendingPrefix
from paceline.engine.kv_cache.sizes import PAGE
from paceline.verifier.tiers.chain import Chain
from paceline.verifier.tiers.engine_cache import BlockRecords, Copied

PAGES = 0  # the group of the KV pages


def page_layout(blocks: Blocks, tokens: int, segments: Mapping[str, int], facts: Sequence[object]) -> BlockLayout:
    """Return the layout of blocks of so many tokens, with these bytes in each segment."""
    parts = tuple(Part(name, num_bytes, is_optional=name != KV) for name, num_bytes in segments.items())
    group = LayerGroup(tokens, sum(segments.values()))
    return BlockLayout((group,), (parts,), tokens, PAGE, blocks.numerics_class, make_layout_digest(*facts))


class PageLoad(ABC):
    """Implements ``LoadTarget``, except for its lookup and the copy of a block. ``thread`` is the engine's."""

    def __init__(self, blocks: Blocks, thread: ComputeThread, chain: Chain) -> None:
        self.chain = chain
        self._blocks = blocks
        self._thread = thread
        # During a load:
        self._hashes: Sequence[bytes] = ()  # of its pages, from the start; empty if they do not fit
        self._pending: PendingPrefix | None = None  # None if the engine has all the pages
        self._last_write: asyncio.Future[Copied] | None = None
        self._num_queued = self._num_written = 0  # blocks
        self._written_end = 0

    def write(self, blocks: Sequence[BlockRecords]) -> asyncio.Future[Copied]:
        if self._pending is not None:
            for (group, end), records in blocks:
                pairs = zip(self.chain.layout.parts[group], records, strict=True)
                if missing := [part.name for part, record in pairs if record is None]:
                    self._blocks.mark_missing(self._pending, end - self.chain.layout.alignment, end, missing)
        self._last_write = self._thread.start(partial(self._write_all, self._num_queued, blocks))
        self._num_queued += len(blocks)
        return self._last_write

    def finish_load(self) -> asyncio.Future[int]:
        finished: asyncio.Future[int] = asyncio.get_running_loop().create_future()

        def finish(_: object = None) -> None:
            if self._pending is not None:
                self._blocks.finish_load(self._pending, self._written_end // self._blocks.tokens)
            checkpoints = self._blocks.checkpoints
            if checkpoints and self._hashes and checkpoints.pool.count_resumable(self._hashes) < len(self._hashes):
                checkpoints.pool.drop(self._hashes[-1])
            self._hashes, self._pending, self._last_write = (), None, None
            finished.set_result(self._num_written)

        if self._last_write is None:
            finish()
        else:
            self._last_write.add_done_callback(finish)
        return finished

    @abstractmethod
    def _write_block(self, block: Block, records: Sequence[Record | None]) -> None:
        """Runs in the engine's thread."""

    def _count(self) -> tuple[int, int]:
        """Return the tokens that are resident, and resumable."""
        self.chain.update()
        hashes = self.chain.hashes(0, self.chain.end)
        num_resident = self._blocks.count_resident(hashes) * self._blocks.tokens
        if self._blocks.checkpoints is None:
            return num_resident, num_resident
        return num_resident, self._blocks.checkpoints.pool.count_resumable(hashes[: num_resident // PAGE]) * PAGE

    def _begin(self, start: int, end: int) -> None:
        """Allocate the pages from ``start`` to ``end``. The engine must still have those before."""
        self._num_queued = self._num_written = self._written_end = 0
        hashes = self.chain.hashes(0, end)
        self._pending = self._blocks.begin_load(hashes, start // self._blocks.tokens)
        if self._pending is not None or self._blocks.count_resident(hashes) * self._blocks.tokens == end:
            self._hashes = hashes
            if self._blocks.checkpoints is not None:
                self._blocks.checkpoints.pool.expect(hashes)  # or loading one part of a window could evict another

    def _write_all(self, first: int, blocks: Sequence[BlockRecords]) -> Copied:
        if not self._hashes or self._num_written < first:  # an earlier write has failed
            return Copied(0, 0.0)
        started_s = time.perf_counter()
        for block, records in blocks:
            self._write_block(block, records)
            self._num_written += 1
            if block.group == PAGES:
                self._written_end = block.end
        return Copied(len(blocks), time.perf_counter() - started_s)
