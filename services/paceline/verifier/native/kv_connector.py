"""Moves KV blocks between the engine and the prefix cache tiers, like vLLM's KV connector.

    load: session opened ─▶ paused ─▶ blocks that load faster than they compute are written to pages ─▶ resumed
    save: step finished ─▶ newly full blocks are copied in the engine's thread, before the next step ─▶ tiers
    reuse: prefix hit ─▶ blocks that a store lacks are written at its pace, from memory or else from the engine

A block may lack its context features, because a projector is new or a tier lost them. The session still uses the KV
data, and is served by a drafter that needs no features. ``checkpoint_connector`` adds states and windows.

No error here fails a request or a step: blocks that do not arrive are computed. Other sessions wait only for the
copies, which take the engine's thread about 1% of the time of computing a block.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from functools import lru_cache, partial

from paceline.engine.interface import StepPlan
from paceline.engine.kv_cache.blocks import Block, Blocks, FullBlock
from paceline.engine.kv_cache.pages import PendingPrefix
from paceline.engine.kv_cache.sizes import PAGE
from paceline.prefix_cache.blocks import HEADER_BYTES, make_layout_digest, seal_in_place
from paceline.prefix_cache.tiers import ChainedKey, Payloads, PrefixMatch, TieredCache, WritePolicy
from paceline.runtime.threads.compute import ComputeThread
from paceline.types.cache_salt import tenant_of
from paceline.types.messages import SessionOpen
from paceline.verifier.executor import STEP_TIMEOUT_S
from paceline.verifier.kv_connector import FLUSH_TIMEOUT_S, MAX_RECENT_PROMPTS, KvConnectorBase
from paceline.verifier.native.block_keys import block_keys
from paceline.verifier.native.checkpoint_connector import CheckpointConnector
from paceline.verifier.native.verifier import NativeVerifier
from paceline.verifier.native.whole_blocks import WholeBlockLoader

log = logging.getLogger(__name__)

SAVE_BYTES = 32 << 20  # copied between two steps
MAX_QUEUED_SAVES = 64  # prefixes; the oldest is dropped, and saved at its next use


class KvConnector(KvConnectorBase):
    """``thread`` is the engine's."""

    def __init__(
        self,
        verifier: NativeVerifier,
        blocks: Blocks,
        thread: ComputeThread,
        tiers: TieredCache,
        *,
        wake: Callable[[], None],
    ) -> None:
        super().__init__(verifier, tiers, block_bytes=sum(blocks.segments.values()), wake=wake)
        self._verifier = verifier
        self._blocks = blocks
        self._thread = thread
        self._layout = make_layout_digest(*blocks.facts)
        self._prompt_keys = lru_cache(8)(lambda hashes: self._keys(blocks.split(hashes)))  # choices share a prompt
        self._reused: deque[tuple[str, list[bytes]]] = deque(maxlen=MAX_QUEUED_SAVES)  # tenants and page hashes
        self._has_reused = asyncio.Event()
        self._recent: deque[SessionOpen] = deque(maxlen=MAX_RECENT_PROMPTS)  # newest first
        self._checkpoints = blocks.checkpoints and CheckpointConnector(
            blocks.checkpoints, thread, tiers, layout=self._layout, prefill_s=verifier.estimate_prefill_s
        )
        self._whole = blocks.whole and WholeBlockLoader(blocks, thread, tiers, prefill_s=verifier.estimate_prefill_s)

    async def run(self) -> None:
        await asyncio.gather(super().run(), self._save_reused())

    def start_load(self, opening: SessionOpen) -> None:
        self._recent.appendleft(opening)
        super().start_load(opening)

    async def _load_prefix(self, opening: SessionOpen) -> float:
        page_hashes = self._blocks.page_hashes(opening.cache_scope, opening.cache_tokens)
        keys = self._prompt_keys(tuple(page_hashes))
        count_resident = partial(self._blocks.count_resident, page_hashes)
        load = partial(self._load_blocks, opening.tenant, page_hashes)

        async def count_again() -> int:
            return count_resident()

        await self._load_missing(opening.tenant, keys, count_resident(), count_again, load)
        if self._checkpoints is not None:
            await self._checkpoints.load(opening.tenant, page_hashes[: count_resident() * self._blocks.pages])
        if self._whole is not None and self._tiers.tiers:
            await self._whole.load(opening.tenant, page_hashes)
        # The tiers have queued what they could, but a long prefix exceeds their queues, or even their memory.
        # A store may also have lost the prefix.
        if self._tiers.tiers and self._tiers.write_policy is not WritePolicy.BACK and (num_reused := count_resident()):
            self._reused.append((opening.tenant, page_hashes[: num_reused * self._blocks.pages]))
            self._has_reused.set()
        return 0.0

    async def _save_reused(self) -> None:
        while True:
            await self._has_reused.wait()
            self._has_reused.clear()
            while self._reused:
                await self._save_prefix(*self._reused.popleft())

    async def _save_recent(self) -> None:
        while self._recent:
            opening = self._recent.popleft()
            await self._save_prefix(opening.tenant, self._blocks.page_hashes(opening.cache_scope, opening.cache_tokens))

    async def _save_prefix(self, tenant: str, page_hashes: Sequence[bytes]) -> None:
        """Write the blocks that a store lacks, as far as the memory tier or the engine has them."""
        keys = self._prompt_keys(tuple(page_hashes))
        batch_bytes = min(SAVE_BYTES, self._tiers.max_queued_bytes // 2)  # or the stores' queues would overflow
        batch_size = max(1, batch_bytes // self._block_bytes)
        try:
            await self._tiers.wait_for_writes()
            await self._tiers.check(keys)
            await self._tiers.write_out(list(filter(self._tiers.stores_want, keys)))
            for start in range(0, len(keys), batch_size):
                batch = range(start, min(start + batch_size, len(keys)))
                wanted = [index for index in batch if self._tiers.stores_want(keys[index])]
                await self._save_from_engine(tenant, page_hashes, wanted)
            if self._checkpoints is not None:
                await self._checkpoints.write_out(tenant, page_hashes)
        except Exception:  # only a later cache hit is lost
            log.exception("failed to save KV blocks")

    async def _save_from_engine(self, tenant: str, page_hashes: Sequence[bytes], indices: Sequence[int]) -> None:
        found = (self._blocks.find_resident(page_hashes, index) for index in indices)
        if blocks := [block for block in found if block is not None]:
            # The copy is queued without yielding, so that it runs before any step that reuses these pages.
            for key, record in await self._thread.run(partial(self._copy_blocks, blocks), limit_s=STEP_TIMEOUT_S):
                self._tiers.put(key, record, tenant, write_through=True)
            await self._tiers.wait_for_writes()

    def _prefill_s(self, num_blocks: int) -> float:
        return self._verifier.estimate_prefill_s(num_blocks * self._blocks.tokens)

    async def _load_blocks(self, tenant: str, page_hashes: list[bytes], num_local: int, found: PrefixMatch) -> None:
        """Append ``found`` to the local blocks in the prefix cache. Each write overlaps with the next read."""
        pending = self._blocks.begin_load(page_hashes[: (num_local + len(found.links)) * self._blocks.pages], num_local)
        if pending is None:
            return
        num_read = num_written = num_local
        write: asyncio.Future[None] | None = None
        try:
            async with aclosing(self._tiers.read(found, tenant)) as batches:
                async for blocks in batches:
                    if write is not None:
                        await write
                    num_written = num_read
                    for index, payloads in enumerate(blocks, num_written):
                        pairs = zip(self._blocks.segments, payloads, strict=True)
                        if missing := [segment for segment, payload in pairs if payload is None]:
                            self._blocks.mark_missing(pending, index, missing)
                    write = self._thread.start(partial(self._write_blocks, pending, num_written, blocks))
                    num_read += len(blocks)
            if write is not None:
                await write
            num_written = num_read
        finally:
            self._blocks.finish_load(pending, num_written)

    def _write_blocks(self, pending: PendingPrefix, first_index: int, blocks: list[Payloads]) -> None:
        for index, payloads in enumerate(blocks, first_index):
            for segment, payload in zip(self._blocks.segments, payloads, strict=True):
                if payload is not None:
                    self._blocks.write(pending, index, segment, payload)

    def save_new_blocks(self, plan: StepPlan) -> None:
        """Save the blocks that a step filled. Call it before launching the next step, so that the copy runs first."""
        try:
            for piece in plan.slices:
                # A step may reach a checkpoint among the drafts that it replays.
                if self._checkpoints is None and piece.start // PAGE == piece.end // PAGE:  # it filled no page
                    continue
                tenant = self._verifier.tenant(piece.session_id)
                new_blocks = self._blocks.take_new_blocks(piece.session_id)
                if new_blocks and tenant is not None:
                    copy = self._thread.start(partial(self._copy_blocks, new_blocks))
                    copy.add_done_callback(partial(self._store_records, tenant))
                if self._checkpoints is not None and tenant is not None:
                    self._checkpoints.save(tenant, self._blocks.take_new_slots(piece.session_id, new_blocks))
        except Exception:  # the step's results are still valid
            log.exception("step %d: failed to save KV blocks", plan.step_id)

    async def flush(self, timeout_s: float = FLUSH_TIMEOUT_S) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for cache_scope, tokens in self._verifier.scopes_and_tokens() if self._tiers.tiers else ():
                    page_hashes = self._blocks.page_hashes(cache_scope, tokens)
                    await self._tiers.write_out(self._keys(self._blocks.split(page_hashes)))
                    if self._checkpoints is not None:
                        await self._checkpoints.write_out(tenant_of(cache_scope), page_hashes)

    def _copy_blocks(self, blocks: list[FullBlock]) -> list[tuple[ChainedKey, memoryview]]:
        """Serialise blocks into cache records. Runs in the engine's thread."""
        records = []
        for block, pages, segments in blocks:
            [block_key] = self._keys([block])
            for record_key, (segment, num_bytes) in zip(block_key.records, self._blocks.segments.items(), strict=True):
                if segment in segments:
                    record = bytearray(HEADER_BYTES + num_bytes)
                    self._blocks.read(pages, segment, memoryview(record)[HEADER_BYTES:])
                    records.append((record_key, seal_in_place(record_key.key, record)))
        return records

    def _store_records(self, tenant: str, copy: asyncio.Future[list[tuple[ChainedKey, memoryview]]]) -> None:
        if copy.cancelled():
            return
        if copy.exception() is not None:
            log.error("failed to copy KV blocks", exc_info=copy.exception())
            return
        for key, record in copy.result():
            self._tiers.put(key, record, tenant)

    def _keys(self, blocks: Iterable[Block]) -> list[ChainedKey]:
        return block_keys(blocks, self._layout, self._blocks.segments)
