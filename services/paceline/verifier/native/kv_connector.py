"""Moves KV blocks between the engine and the prefix cache tiers, like vLLM's KV connector.

    load: session opened ─▶ paused ─▶ blocks that load faster than they compute are written to pages ─▶ resumed
    save: step finished ─▶ newly full blocks are copied in the engine's thread, before the next step ─▶ tiers

A block may lack its context features, because a projector is new or a tier lost them. The session still uses the KV
data, and is served by a drafter that needs no features.

After a restart, many sessions share a prefix. One loads it, and the others wait for at most its prefill time instead
of allocating pages for the same blocks.

No error here fails a request or a step: blocks that do not arrive are computed. Other sessions wait only for the
copies, which take the engine's thread about 1% of the time of computing a block.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from functools import partial

from paceline.cache.blocks import HEADER_BYTES, make_key, make_layout_digest, seal_in_place
from paceline.cache.tiers import ChainedKey, Payloads, PrefixMatch, TieredCache
from paceline.engine.interface import StepPlan
from paceline.engine.kv_cache.blocks import KV, Block, Blocks, FullBlock
from paceline.engine.kv_cache.pages import PendingPrefix
from paceline.runtime.compute import ComputeThread
from paceline.types.messages import SessionOpen
from paceline.verifier.native.verifier import NativeVerifier

log = logging.getLogger(__name__)

FLUSH_TIMEOUT_S = 5.0  # part of the drain time; rounds continue meanwhile
MAX_CONCURRENT_LOADS = 64  # further sessions compute their prefix


class KvConnector:
    """Use it from the event loop only. ``thread`` is the engine's, and ``wake`` is called when a session resumes."""

    def __init__(
        self,
        verifier: NativeVerifier,
        blocks: Blocks,
        thread: ComputeThread,
        tiers: TieredCache,
        *,
        wake: Callable[[], None],
    ) -> None:
        self._verifier = verifier
        self._blocks = blocks
        self._thread = thread
        self._tiers = tiers
        self._wake = wake
        self._layout = make_layout_digest(*blocks.facts)
        self._loads: dict[str, asyncio.Task[None]] = {}  # by session id
        self._loads_by_block: dict[bytes, asyncio.Task[None]] = {}  # by the hash of the first missing block

    @property
    def num_loading(self) -> int:
        return len(self._loads)

    async def run(self) -> None:
        """Run the tiers' background writes until cancelled."""
        await self._tiers.run()

    def close(self) -> None:
        for task in self._loads.values():
            task.cancel()

    def start_load(self, opening: SessionOpen) -> None:
        """Start loading a new session's prefix, unless prompt logprobs require computing all of it."""
        session_id = opening.session_id
        previous = self._loads.pop(session_id, None)
        if previous is not None:  # the load of an older lease
            previous.cancel()
        if opening.sampling.prompt_logprobs is None and len(self._loads) < MAX_CONCURRENT_LOADS:
            self._verifier.begin_kv_load(session_id)
            self._loads[session_id] = asyncio.create_task(self._load_session(opening))
        else:
            self._verifier.end_kv_load(session_id)

    async def _load_session(self, opening: SessionOpen) -> None:
        task = asyncio.current_task()
        assert task is not None
        try:
            await self._load_prefix(opening.tenant, self._blocks.page_hashes(opening.tenant, opening.tokens), task)
        except Exception:  # the session computes the missing blocks
            log.exception("session %s: failed to load KV blocks", opening.session_id)
        finally:
            if self._loads.get(opening.session_id) is task:
                del self._loads[opening.session_id]
                self._verifier.end_kv_load(opening.session_id)
                self._wake()

    async def _load_prefix(self, tenant: str, page_hashes: list[bytes], task: asyncio.Task[None]) -> None:
        """Load the blocks that the engine lacks, as far as that is faster than computing them."""
        blocks = self._blocks.split(page_hashes)
        num_local = self._blocks.count_resident(page_hashes)
        other_load = self._loads_by_block.get(blocks[num_local].prefix_hash) if num_local < len(blocks) else None
        if other_load is not None:
            await asyncio.wait([other_load], timeout=self._prefill_s(len(blocks) - num_local))
            num_local = self._blocks.count_resident(page_hashes)
        self._tiers.record_engine_hit(self._keys(blocks[:num_local]), tenant)
        if num_local == len(blocks):
            return
        first_missing = blocks[num_local].prefix_hash
        self._loads_by_block.setdefault(first_missing, task)
        try:
            keys = self._keys(blocks[num_local:])
            num_bytes = len(keys) * sum(self._blocks.segments.values())
            found = await self._tiers.find(keys, size=num_bytes, recompute_s=self._prefill_s(len(keys)))
            if found is not None:
                await self._load_blocks(tenant, page_hashes, num_local, found)
        finally:
            if self._loads_by_block.get(first_missing) is task:
                del self._loads_by_block[first_missing]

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
                tenant = self._verifier.tenant(piece.session_id)
                new_blocks = self._blocks.take_new_blocks(piece.session_id)
                if new_blocks and tenant is not None:
                    copy = self._thread.start(partial(self._copy_blocks, new_blocks))
                    copy.add_done_callback(partial(self._store_records, tenant))
        except Exception:  # the step's results are still valid
            log.exception("step %d: failed to save KV blocks", plan.step_id)

    async def flush(self, timeout_s: float = FLUSH_TIMEOUT_S) -> None:
        """Write all sessions' blocks to the stores, so that verifiers taking them over need not recompute them."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for tenant, tokens in self._verifier.tenants_and_tokens() if self._tiers.tiers else ():
                    await self._tiers.write_out(
                        self._keys(self._blocks.split(self._blocks.page_hashes(tenant, tokens)))
                    )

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
        """Return the cache keys of each block's KV data, its parent and its context features."""
        feature_segments = [segment for segment in self._blocks.segments if segment != KV]
        return [
            ChainedKey(
                make_key(block.prefix_hash, self._layout),
                None if block.parent_hash is None else make_key(block.parent_hash, self._layout),
                tuple(make_key(block.prefix_hash, self._layout, segment) for segment in feature_segments),
            )
            for block in blocks
        ]
