"""Moves checkpoints, which are recurrent states or sliding windows, between the engine and the prefix cache tiers.

A slot may be far larger than a block, so it is stored as a chain of pieces under its page's block. A load looks for
the last complete checkpoint within the pages that the engine has.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import aclosing
from functools import partial
from itertools import islice

from paceline.engine.kv_cache.blocks import Checkpoints
from paceline.engine.kv_cache.checkpoint_schedule import INTERVAL_PAGES
from paceline.engine.kv_cache.sizes import PAGE
from paceline.prefix_cache.blocks import HEADER_BYTES, PIECE_BYTES, make_key, seal_in_place
from paceline.prefix_cache.tiers import ChainedKey, PrefixMatch, TieredCache
from paceline.runtime.threads.compute import ComputeThread
from paceline.verifier.executor import STEP_TIMEOUT_S

log = logging.getLogger(__name__)

COPY_BYTES = 32 << 20  # between two steps, unless one slot is larger
MAX_SAVED = 2  # of a prefix; the last may be a temporary one, after the place where the next prompt will differ

_Records = list[tuple[ChainedKey, memoryview]]


class CheckpointConnector:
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
        self._checkpoints = checkpoints
        self._pool, self._memory = checkpoints
        self._thread = thread
        self._tiers = tiers
        self._layout = layout
        self._prefill_s = prefill_s
        self._offsets = range(0, self._memory.slot_bytes, PIECE_BYTES)
        self._slots_per_copy = max(1, COPY_BYTES // self._memory.slot_bytes)
        self._loads: dict[bytes, asyncio.Event] = {}  # by page hash; set when they end

    async def load(self, tenant: str, page_hashes: Sequence[bytes]) -> None:
        """Load the last checkpoint within resident pages, if the engine lacks it and computing it is slower."""
        num_resumable = self._pool.count_resumable(page_hashes)
        num_pages = len(page_hashes)
        while num_pages > num_resumable:
            prefix = page_hashes[:num_pages]
            gap = await self._load_once(tenant, prefix, self._prefill_s((num_pages - num_resumable) * PAGE))
            if gap is None:
                return
            num_pages = gap
            if len(page_hashes) - num_pages >= INTERVAL_PAGES * self._pool.span:  # bounds the look-ups
                num_pages -= num_pages % INTERVAL_PAGES

    def save(self, tenant: str, slot_hashes: Sequence[bytes]) -> None:
        """Add slots that a session has just published to the tiers."""
        if slot_hashes:
            copy = self._thread.start(partial(self._copy, slot_hashes))
            copy.add_done_callback(partial(self._store, tenant))

    async def write_out(self, tenant: str, page_hashes: Sequence[bytes]) -> None:
        """Write a prefix's last checkpoints from the engine to the stores, whatever the write policy."""
        last = self._pool.count_resumable(page_hashes)
        earlier = (count for count in range(last - 1, 0, -1) if self._pool.is_kept(page_hashes[count - 1]))
        for num_pages in [last, *islice(earlier, MAX_SAVED - 1)]:
            hashes = self._pool.hashes_at(page_hashes, num_pages)
            await self._tiers.check([key for page_hash in hashes for key in self._keys(page_hash)])
            wanted = list(filter(self._is_wanted, hashes))
            for start in range(0, len(wanted), self._slots_per_copy):
                copy = partial(self._copy, wanted[start : start + self._slots_per_copy])
                for key, record in await self._thread.run(copy, limit_s=STEP_TIMEOUT_S):
                    self._tiers.put(key, record, tenant, write_through=True)
                    await self._tiers.wait_for_writes()  # a checkpoint may exceed the stores' queues

    async def _load_once(self, tenant: str, prefix: Sequence[bytes], recompute_s: float) -> int | None:
        """Like ``_load``, but after any other session that is loading the same checkpoint."""
        while (other_load := self._loads.get(prefix[-1])) is not None:
            await other_load.wait()
        self._loads[prefix[-1]] = asyncio.Event()
        try:
            return await self._load(tenant, prefix, recompute_s)
        finally:
            self._loads.pop(prefix[-1]).set()

    async def _load(self, tenant: str, prefix: Sequence[bytes], recompute_s: float) -> int | None:
        """Load the checkpoint at the end of a prefix. Returns the first page whose slot is unavailable, if any."""
        missing = self._missing_pages(prefix)
        if not missing:
            return None
        hashes = [prefix[page] for page in missing]
        keys = [key for page_hash in hashes for key in self._keys(page_hash)]
        found = await self._tiers.find(keys, size=len(hashes) * self._memory.slot_bytes, recompute_s=recompute_s)
        if found is None:
            return missing[0]
        if len(found.links) < len(keys):
            return missing[len(found.links) // len(self._offsets)]
        self._pool.expect(prefix)  # or loading one part of a window could evict another
        try:
            await self._read(tenant, hashes, found)
        finally:
            if missing := self._missing_pages(prefix):
                self._pool.drop(prefix[-1])
        return min(missing, default=None)

    def _missing_pages(self, prefix: Sequence[bytes]) -> list[int]:
        needed = range(max(0, len(prefix) - self._pool.span), len(prefix))
        return [page for page in needed if self._pool.slot_of(prefix[page]) is None]

    async def _read(self, tenant: str, hashes: Sequence[bytes], found: PrefixMatch) -> None:
        """Each copy waits for the running step, so it takes as many slots as it may."""
        remaining = iter(hashes)
        slots: dict[bytes, list[memoryview]] = {}
        pieces: list[memoryview] = []
        async with aclosing(self._tiers.read(found, tenant)) as batches:
            async for batch in batches:
                pieces += [payload for (payload,) in batch if payload is not None]
                while len(pieces) >= len(self._offsets):
                    slots[next(remaining)] = pieces[: len(self._offsets)]
                    del pieces[: len(self._offsets)]
                if len(slots) >= self._slots_per_copy:
                    await self._thread.start(partial(self._write, slots))
                    slots = {}
        if slots:
            await self._thread.start(partial(self._write, slots))

    def _write(self, slots: dict[bytes, list[memoryview]]) -> None:
        for page_hash, pieces in slots.items():
            self._checkpoints.write(page_hash, pieces)

    def _copy(self, hashes: Sequence[bytes]) -> _Records:
        """Serialise those slots that the pool still has. Runs in the engine's thread."""
        records = []
        for page_hash in hashes:
            if (slot := self._pool.slot_of(page_hash)) is None:
                continue
            for key, offset in zip(self._keys(page_hash), self._offsets, strict=True):
                record = bytearray(HEADER_BYTES + min(PIECE_BYTES, self._memory.slot_bytes - offset))
                self._memory.read(slot, offset, memoryview(record)[HEADER_BYTES:])
                records.append((key, seal_in_place(key.key, record)))
        return records

    def _store(self, tenant: str, copy: asyncio.Future[_Records]) -> None:
        if copy.cancelled():
            return
        if copy.exception() is not None:
            log.error("failed to copy a checkpoint", exc_info=copy.exception())
            return
        for key, record in copy.result():
            self._tiers.put(key, record, tenant)

    def _is_wanted(self, page_hash: bytes) -> bool:
        return any(map(self._tiers.stores_want, self._keys(page_hash)))

    def _keys(self, page_hash: bytes) -> list[ChainedKey]:
        keys = [make_key(page_hash, self._layout, f"state {offset}") for offset in self._offsets]
        return list(map(ChainedKey, keys, [make_key(page_hash, self._layout), *keys]))
