"""Loads blocks that hold all layers into an engine whose sliding-window layers have pages of their own.

Such blocks come from releases up to 0.4.0, and from verifiers with ``trim_sliding_windows: false``.
"""

from collections.abc import Sequence

from paceline.cache.prefixes.record import Record
from paceline.common.runtime.threads.compute import ComputeThread
from paceline.engine.kv_cache.block_layout import Block
from paceline.engine.kv_cache.blocks import KV, Blocks
from paceline.engine.kv_cache.sizes import PAGE
from paceline.verifier.ledger import SessionLedger
from paceline.verifier.native.page_loads import PageLoad, page_layout
from paceline.verifier.tiers.chain import Chain
from paceline.verifier.tiers.engine_cache import Residence


class WholeBlockPrefix(PageLoad):
    """Implements ``LoadTarget``."""

    def __init__(self, blocks: Blocks, thread: ComputeThread, ledger: SessionLedger) -> None:
        assert blocks.whole is not None
        assert blocks.checkpoints is not None
        facts, self._block_pages, self._split = blocks.whole
        self._checkpoints = blocks.checkpoints
        self._page_bytes = blocks.segments | {KV: self._split.page_bytes}
        segments = {name: self._block_pages * num_bytes for name, num_bytes in self._page_bytes.items()}
        super().__init__(blocks, thread, Chain(page_layout(blocks, self._block_pages * PAGE, segments, facts), ledger))

    async def look_up(self, *, after_loads: bool = False) -> Residence:
        """Resident pages beyond the last checkpoint are read again, for their windows."""
        _, num_resumable = self._count()
        return Residence(self.chain.align(num_resumable), self.chain.align(num_resumable))

    def begin_load(self, blocks: Sequence[Block]) -> None:
        self._begin(blocks[0].end - self.chain.layout.alignment, blocks[-1].end)

    def _write_block(self, block: Block, records: Sequence[Record | None]) -> None:
        for number, index in enumerate(range(block.end // PAGE - self._block_pages, block.end // PAGE)):
            for (segment, size), record in zip(self._page_bytes.items(), records, strict=True):
                if record is None:
                    continue
                page = record.payload[number * size : (number + 1) * size]
                if segment == KV and index >= len(self._hashes) - self._checkpoints.pool.span:
                    self._checkpoints.write(self._hashes[index], [self._split.select(page, windowed=True)])
                if self._pending is not None:
                    data = self._split.select(page, windowed=False) if segment == KV else page
                    self._blocks.write(self._pending, index, segment, data)
