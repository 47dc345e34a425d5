"""Loads blocks that hold all layers into an engine whose sliding-window layers have pages of their own.

Such blocks come from releases up to 0.4.0, and from verifiers with ``trim_sliding_windows: false``.
"""

from collections.abc import Callable, Sequence
from contextlib import aclosing
from functools import partial

from paceline.engine.kv_cache.blocks import KV, Blocks, block_of
from paceline.engine.kv_cache.pages import PendingPrefix
from paceline.engine.kv_cache.sizes import PAGE
from paceline.prefix_cache.blocks import make_layout_digest
from paceline.prefix_cache.tiers import Payloads, PrefixMatch, TieredCache
from paceline.runtime.threads.compute import ComputeThread
from paceline.verifier.native.block_keys import block_keys

_Page = dict[str, memoryview]  # by segment, without those that the tier lacks


class WholeBlockLoader:
    """Use it from the event loop only. The arguments are those of ``CheckpointConnector``."""

    def __init__(
        self, blocks: Blocks, thread: ComputeThread, tiers: TieredCache, *, prefill_s: Callable[[int], float]
    ) -> None:
        assert blocks.whole is not None
        assert blocks.checkpoints is not None
        facts, self._block_pages, self._split = blocks.whole
        self._layout = make_layout_digest(*facts)
        self._page_bytes = blocks.segments | {KV: self._split.page_bytes}
        self._blocks = blocks
        self._checkpoints = blocks.checkpoints
        self._pool = blocks.checkpoints.pool
        self._thread = thread
        self._tiers = tiers
        self._prefill_s = prefill_s

    async def load(self, tenant: str, page_hashes: Sequence[bytes]) -> None:
        """Load the blocks of a prompt that lie beyond its last checkpoint in the engine."""
        num_resumable = self._pool.count_resumable(page_hashes[: self._blocks.count_resident(page_hashes)])
        indices = range(num_resumable // self._block_pages, len(page_hashes) // self._block_pages)
        if not indices:
            return
        blocks = [block_of(page_hashes, index, self._block_pages) for index in indices]
        num_pages = len(blocks) * self._block_pages
        found = await self._tiers.find(
            block_keys(blocks, self._layout, self._page_bytes),
            size=num_pages * sum(self._page_bytes.values()),
            recompute_s=self._prefill_s(num_pages * PAGE),
        )
        if found is not None:
            start = indices.start * self._block_pages
            await self._read(tenant, page_hashes[: start + len(found.links) * self._block_pages], start, found)

    async def _read(self, tenant: str, prefix: Sequence[bytes], start: int, found: PrefixMatch) -> None:
        pending = self._blocks.begin_load(prefix, start)
        if pending is None and self._blocks.count_resident(prefix) < len(prefix):  # the pages do not fit
            return
        self._pool.expect(prefix)
        num_written = start
        try:
            async with aclosing(self._tiers.read(found, tenant)) as batches:
                async for batch in batches:
                    pages = [self._page(payloads, index) for payloads in batch for index in range(self._block_pages)]
                    for index, page in enumerate(pages, num_written):
                        if pending is not None and (missing := self._page_bytes.keys() - page.keys()):
                            self._blocks.mark_missing(pending, index, missing)
                    await self._thread.start(partial(self._write, prefix, pending, num_written, pages))
                    num_written += len(pages)
        finally:
            if pending is not None:
                self._blocks.finish_load(pending, num_written)
            if num_written < len(prefix):
                self._pool.drop(prefix[-1])

    def _page(self, block: Payloads, index: int) -> _Page:
        return {
            segment: payload[index * size : (index + 1) * size]
            for (segment, size), payload in zip(self._page_bytes.items(), block, strict=True)
            if payload is not None
        }

    def _write(self, prefix: Sequence[bytes], pending: PendingPrefix | None, start: int, pages: list[_Page]) -> None:
        for index, page in enumerate(pages, start):
            if index >= len(prefix) - self._pool.span:
                self._checkpoints.write(prefix[index], [self._split.window_page(page[KV])])
            if pending is not None:
                for segment, data in page.items():
                    self._blocks.write(pending, index, segment, self._split.kv_page(data) if segment == KV else data)
