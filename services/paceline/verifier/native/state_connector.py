"""Moves checkpoints of recurrent states between the engine and the prefix cache tiers.

A checkpoint is far larger than a block, so it is stored as a chain of pieces under its page's block. All are required.
Only a few pages have one, so a load looks for the last one within the pages that the engine has.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from itertools import islice

from paceline.engine.kv_cache.blocks import Checkpoints
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.kv_cache.states import CHECKPOINT_TOKENS
from paceline.prefix_cache.blocks import HEADER_BYTES, make_key, seal_in_place
from paceline.prefix_cache.tiers import ChainedKey, PrefixMatch, TieredCache
from paceline.runtime.compute import ComputeThread
from paceline.verifier.step_loop import STEP_TIMEOUT_S

log = logging.getLogger(__name__)

PIECE_BYTES = 4 << 20
MAX_SAVED = 2  # of a prefix; the last may be a temporary one, after the place where the next prompt will differ
_INTERVAL_PAGES = CHECKPOINT_TOKENS // PAGE

_Records = list[tuple[ChainedKey, memoryview]]


class StateConnector:
    """Use it from the event loop only.

    Args:
        thread: the engine's.
        layout: the digest of the blocks' layout.
        prefill_s: estimates the time to compute some tokens.
    """

    def __init__(
        self,
        checkpoints: Checkpoints,
        thread: ComputeThread,
        tiers: TieredCache,
        *,
        layout: bytes,
        prefill_s: Callable[[int], float],
    ) -> None:
        self._pool, self._memory, self._take_new = checkpoints
        self._thread = thread
        self._tiers = tiers
        self._layout = layout
        self._prefill_s = prefill_s
        self._offsets = range(0, self._memory.slot_bytes, PIECE_BYTES)
        self._loads: dict[bytes, asyncio.Event] = {}  # by page hash; set when they end

    async def load(self, tenant: str, page_hashes: Sequence[bytes]) -> None:
        """Load the last checkpoint within resident pages, if the engine lacks it and computing it is slower."""
        num_resumable = self._pool.count_resumable(page_hashes)
        for num_pages in _candidates(len(page_hashes), num_resumable):
            page_hash = page_hashes[num_pages - 1]
            keys, recompute_s = self._keys(page_hash), self._prefill_s((num_pages - num_resumable) * PAGE)
            found = await self._tiers.find(keys, size=self._memory.slot_bytes, recompute_s=recompute_s)
            if found is not None and len(found.links) == len(keys):
                await self._load_once(tenant, page_hash, found)
            if page_hash in self._pool:
                return

    def save_new(self, session_id: str, tenant: str) -> None:
        """Add the lasting checkpoints that a session has just published to the tiers."""
        for page_hash in self._take_new(session_id):
            if (slot := self._pool.acquire(page_hash)) is not None:
                copy = self._thread.start(partial(self._copy, page_hash, slot))
                copy.add_done_callback(partial(self._store, tenant, slot))

    def stores_want(self, page_hashes: Sequence[bytes]) -> bool:
        """Whether a store lacks the checkpoint from which a prefix continues."""
        num_pages = self._pool.count_resumable(page_hashes)
        return num_pages > 0 and any(map(self._tiers.stores_want, self._keys(page_hashes[num_pages - 1])))

    async def write_out(self, tenant: str, page_hashes: Sequence[bytes]) -> None:
        """Write a prefix's last checkpoints from the engine to the stores, whatever the write policy."""
        resident = (page_hash for page_hash in reversed(page_hashes) if page_hash in self._pool)
        for page_hash in list(islice(resident, MAX_SAVED)):
            is_wanted = any(map(self._tiers.stores_want, self._keys(page_hash)))
            if not is_wanted or (slot := self._pool.acquire(page_hash)) is None:
                continue
            try:
                records = await self._thread.run(partial(self._copy, page_hash, slot), limit_s=STEP_TIMEOUT_S)
            finally:
                self._pool.release(slot)
            for key, record in records:
                self._tiers.put(key, record, tenant, write_through=True)
                await self._tiers.wait_for_writes()  # a checkpoint may exceed the stores' queues

    async def _load_once(self, tenant: str, page_hash: bytes, found: PrefixMatch) -> None:
        """Load a checkpoint, or wait for another session that is loading it."""
        if page_hash in self._loads:
            await self._loads[page_hash].wait()
            return
        if page_hash in self._pool or (slot := self._pool.allocate()) is None:
            return
        self._loads[page_hash] = asyncio.Event()
        try:
            if await self._read_into(slot, tenant, found):
                self._pool.publish(page_hash, slot)
        finally:
            self._loads.pop(page_hash).set()
            # After a cancellation, a write may still be queued, and a step must not get the slot before it has run.
            self._thread.start(partial(self._pool.release, slot))

    async def _read_into(self, slot: int, tenant: str, found: PrefixMatch) -> bool:
        offsets = iter(self._offsets)
        async with aclosing(self._tiers.read(found, tenant)) as batches:
            async for batch in batches:
                pieces = [(next(offsets), payload) for (payload,) in batch if payload is not None]
                await self._thread.start(partial(self._write, slot, pieces))
        return next(offsets, None) is None

    def _write(self, slot: int, pieces: Sequence[tuple[int, memoryview]]) -> None:
        for offset, payload in pieces:
            self._memory.write(slot, offset, payload)

    def _copy(self, page_hash: bytes, slot: int) -> _Records:
        """Serialise a held checkpoint. Runs in the engine's thread."""
        records = []
        for key, offset in zip(self._keys(page_hash), self._offsets, strict=True):
            record = bytearray(HEADER_BYTES + min(PIECE_BYTES, self._memory.slot_bytes - offset))
            self._memory.read(slot, offset, memoryview(record)[HEADER_BYTES:])
            records.append((key, seal_in_place(key.key, record)))
        return records

    def _store(self, tenant: str, slot: int, copy: asyncio.Future[_Records]) -> None:
        self._pool.release(slot)
        if copy.cancelled():
            return
        if copy.exception() is not None:
            log.error("failed to copy a recurrent state", exc_info=copy.exception())
            return
        for key, record in copy.result():
            self._tiers.put(key, record, tenant)

    def _keys(self, page_hash: bytes) -> list[ChainedKey]:
        keys = [make_key(page_hash, self._layout, f"state {offset}") for offset in self._offsets]
        return list(map(ChainedKey, keys, [make_key(page_hash, self._layout), *keys]))


def _candidates(num_pages: int, num_resumable: int) -> Iterator[int]:
    """Yield the lengths in pages at which a checkpoint is worth a look-up, the longest first."""
    for count in range(num_pages, num_resumable, -1):
        if num_pages - count < _INTERVAL_PAGES or count % _INTERVAL_PAGES == 0:
            yield count
