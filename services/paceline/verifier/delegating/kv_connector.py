"""Moves KV blocks between the cache tiers and an engine that owns its KV cache.

Every copy crosses to a GPU and delays a step, and a GPU's cache is usually larger than the memory tier. So blocks stay
in the engine alone until a store wants them: on their second use, or on drain. They are copied as soon as they are
computed only if the write policy needs that, or if the memory tier would outlast the engine's cache.

At most one copy runs between two steps. Saves therefore lag, and skip blocks evicted in the meantime.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import TypeVar

import numpy as np

from paceline.engine.interface import EngineInfo
from paceline.engine.kv_cache.block_cache import BlockCache, CachedPrefix
from paceline.engine.kv_cache.prefix import hash_pages, make_salt
from paceline.engine.numerics import prefix_class
from paceline.engine.round_engine import BatchResult, BatchUpdate, NewRequest
from paceline.prefix_cache.blocks import make_key, seal
from paceline.prefix_cache.tiers import ChainedKey, PrefixMatch, TieredCache, WritePolicy
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.runtime.threads.compute import ComputeThread
from paceline.types.errors import Unavailable
from paceline.types.messages import SessionOpen
from paceline.verifier.executor import STEP_TIMEOUT_S
from paceline.verifier.kv_connector import FLUSH_TIMEOUT_S, KvConnectorBase, PausesSessions

log = logging.getLogger(__name__)

# The size of one copy, or one block if that is larger. A load must outrun a prefill, but no request waits for a save.
LOAD_BYTES = 32 << 20
SAVE_BYTES = 8 << 20
MAX_QUEUED_SAVES = 1024  # prefixes; further ones are not saved
DEFAULT_PREFILL_TOKEN_S = 1e-4  # for an engine without a cost curve

T = TypeVar("T")


class _Chain:
    """The keys of a token sequence's full blocks. The last token is excluded, since it has no KV entries yet.

    The keys use Paceline's hash: the engine's own may be seeded differently in each process.
    """

    def __init__(self, cache: BlockCache, salt: bytes, source: SessionOpen | NewRequest) -> None:
        self.tenant = source.tenant
        self.tokens = source.tokens  # committed tokens, to which the session appends
        self.keys: list[ChainedKey] = []
        self.num_saved = 0  # leading blocks that were saved or were prefix cache hits
        self._cache = cache
        self._cache_scope = source.cache_scope
        self._layout = cache.layout_digest
        self._last_hash = salt
        self._prefix: CachedPrefix | None = None

    @property
    def num_blocks(self) -> int:
        return (len(self.tokens) - 1) // self._cache.block_tokens

    def update(self) -> CachedPrefix:
        """Hash the blocks that have filled since the last call. There must be at least one block in total."""
        size = self._cache.block_tokens
        tokens = self.tokens[len(self.keys) * size : self.num_blocks * size]
        if self._prefix is None:
            self._prefix = self._cache.new_prefix(self._cache_scope, tokens)
        else:
            self._prefix.extend(tokens)
        for block_hash in hash_pages(self._last_hash, tokens, page=size):
            self.keys.append(ChainedKey(make_key(block_hash, self._layout), self.keys[-1].key if self.keys else None))
            self._last_hash = block_hash
        return self._prefix


class DelegatingKvConnector(KvConnectorBase):
    """``thread`` waits for the engine's copies. ``cost_curve`` gives its seconds per step, by ascending rows."""

    def __init__(
        self,
        sessions: PausesSessions,
        info: EngineInfo,
        cache: BlockCache,
        thread: ComputeThread,
        tiers: TieredCache,
        *,
        cost_curve: Sequence[tuple[int, float]],
        wake: Callable[[], None],
    ) -> None:
        super().__init__(sessions, tiers, block_bytes=cache.block_bytes, wake=wake)
        self._numerics_class = prefix_class(info)
        self._cache = cache
        self._thread = thread
        self._token_s = min((seconds / rows for rows, seconds in cost_curve), default=DEFAULT_PREFILL_TOKEN_S)
        self._blocks_per_load = max(1, LOAD_BYTES // cache.block_bytes)
        self._blocks_per_save = max(1, SAVE_BYTES // cache.block_bytes)
        engine_bytes = info.kv_tokens // cache.block_tokens * cache.block_bytes
        self._saves_new_blocks = tiers.write_policy is not WritePolicy.SELECTIVE or tiers.memory.budget > engine_bytes
        self._chains: dict[int, _Chain] = {}  # by request id
        self._saves: dict[_Chain, int | None] = {}  # how many blocks were reused; None to save the new ones
        self._has_saves = asyncio.Event()
        self._transferring = asyncio.Lock()
        self._warn = RateLimitedLogger(log)

    async def run(self) -> None:
        await asyncio.gather(super().run(), self._run_saves())

    def on_update(self, update: BatchUpdate) -> None:
        """Track the engine's requests."""
        for request_id in update.closed:
            self._chains.pop(request_id, None)
        for request in update.added:
            self._chains[request.request_id] = self._new_chain(request)

    def on_step(self, result: BatchResult) -> None:
        """Queue the new blocks of a step's requests. Call it after their tokens are committed."""
        if not self._saves_new_blocks:
            return
        for request_id in result.request_ids:
            chain = self._chains.get(request_id)
            if chain is None:
                continue
            details = result.details.get(request_id)
            if details is not None and details.num_cached_tokens and not chain.keys:
                chain.num_saved = details.num_cached_tokens // self._cache.block_tokens
            if chain.num_saved < chain.num_blocks:
                self._queue_save(chain, None)

    async def flush(self, timeout_s: float = FLUSH_TIMEOUT_S) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for chain in [chain for chain in self._chains.values() if chain.num_blocks]:
                    await self._save(chain, chain.num_blocks)
                await self._tiers.wait_for_writes()

    def _new_chain(self, source: SessionOpen | NewRequest) -> _Chain:
        salt = make_salt(self._numerics_class, source.cache_scope, page=self._cache.block_tokens)
        return _Chain(self._cache, salt, source)

    def _prefill_s(self, num_blocks: int) -> float:
        return num_blocks * self._cache.block_tokens * self._token_s

    async def _save_prompt(self, opening: SessionOpen) -> None:
        chain = self._new_chain(opening)
        if chain.num_blocks:
            await self._save(chain, chain.num_blocks)

    async def _load_prefix(self, opening: SessionOpen) -> None:
        chain = self._new_chain(opening)
        if not chain.num_blocks:
            return
        prefix = chain.update()

        async def count_resident() -> int:
            return await asyncio.to_thread(prefix.count_resident)

        num_reused = await count_resident()
        if num_reused and self._tiers.write_policy is not WritePolicy.BACK:
            self._queue_save(chain, num_reused)
        load = partial(self._load_blocks, opening.tenant, prefix)
        await self._load_missing(opening.tenant, chain.keys, num_reused, count_resident, load)

    async def _load_blocks(self, tenant: str, prefix: CachedPrefix, num_local: int, found: PrefixMatch) -> None:
        try:
            begin = partial(prefix.begin_load, num_local, num_local + len(found.links))
            if not await self._thread.run(begin, limit_s=STEP_TIMEOUT_S):
                return
            payloads: list[memoryview] = []
            async with aclosing(self._tiers.read(found, tenant)) as batches:
                async for blocks in batches:
                    payloads += [payload for (payload,) in blocks if payload is not None]
                    while len(payloads) >= self._blocks_per_load:
                        await self._transfer(partial(prefix.write, payloads[: self._blocks_per_load]))
                        del payloads[: self._blocks_per_load]
            if payloads:
                await self._transfer(partial(prefix.write, payloads))
        finally:  # even if cancelled; the thread runs it after any write
            with suppress(Unavailable):
                await self._thread.run(prefix.finish_load, limit_s=STEP_TIMEOUT_S)

    def _queue_save(self, chain: _Chain, num_reused: int | None) -> None:
        if len(self._saves) < MAX_QUEUED_SAVES:
            self._saves[chain] = num_reused
            self._has_saves.set()

    async def _run_saves(self) -> None:
        while True:
            await self._has_saves.wait()
            self._has_saves.clear()
            for chain in list(self._saves):
                await self._save(chain, self._saves.pop(chain))

    async def _save(self, chain: _Chain, num_to_store: int | None) -> None:
        """Write that many leading blocks to the stores, or else hand the new blocks to the write policy."""
        try:
            prefix = chain.update()
            if num_to_store is None:
                new = range(chain.num_saved, len(chain.keys))
                chain.num_saved += await self._copy_blocks(chain, prefix, new, write_through=False)
            else:
                await self._tiers.write_out([key for key in chain.keys[:num_to_store] if self._tiers.stores_want(key)])
                wanted = [index for index in range(num_to_store) if self._tiers.stores_want(chain.keys[index])]
                await self._copy_blocks(chain, prefix, wanted, write_through=True)
        except Exception as error:  # noqa: BLE001  # only a later cache hit is lost
            self._warn("failed to save KV blocks: %r", error, cause=error)

    async def _copy_blocks(
        self, chain: _Chain, prefix: CachedPrefix, indices: Sequence[int], *, write_through: bool
    ) -> int:
        """Copy blocks from the engine to the tiers. Return how many the engine had."""
        for start in range(0, len(indices), self._blocks_per_save):
            batch = indices[start : start + self._blocks_per_save]
            blocks = await self._transfer(partial(prefix.read, batch))
            keys = [chain.keys[index] for index in batch[: len(blocks)]]
            for key, record in zip(keys, await asyncio.to_thread(_make_records, keys, blocks), strict=True):
                self._tiers.put(key, record, chain.tenant, write_through=write_through)
            if len(blocks) < len(batch):
                return start + len(blocks)
            if write_through:  # or the stores' queues would overflow
                await self._tiers.wait_for_writes()
                if not any(self._tiers.stores_want(chain.keys[index]) for index in indices[start + len(batch) :]):
                    return start + len(batch)
        return len(indices)

    async def _transfer(self, copy: Callable[[], T]) -> T:
        async with self._transferring:
            return await self._thread.run(copy, limit_s=STEP_TIMEOUT_S)


def _make_records(keys: Sequence[ChainedKey], blocks: Sequence[Sequence[memoryview]]) -> list[memoryview]:
    """Checksum and join each block. Unlike ``bytes.join``, NumPy copies without the GIL, which the event loop needs."""
    records = (seal(key.key, parts) for key, parts in zip(keys, blocks, strict=True))
    return [np.concatenate([np.frombuffer(part, np.uint8) for part in parts]).data.toreadonly() for parts in records]
