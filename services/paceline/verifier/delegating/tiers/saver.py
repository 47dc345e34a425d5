"""Decides which of an engine's blocks are copied to the cache tiers, and when.

A request is saved when its prefill ends and when it is closed. Only a policy that needs every block saves in between.
Saves lag behind the steps, and skip blocks that were evicted in the meantime.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

from paceline.engine.kv_cache.block_cache import STAGING_BYTES, BlockLayout
from paceline.engine.round_engine import BatchResult, BatchUpdate, NewRequest
from paceline.prefix_cache.blocks import HEADER_BYTES
from paceline.prefix_cache.tiers import TieredCache, WritePolicy
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.verifier.delegating.tiers.chain import KeyedBlock, SessionBlocks, keys_of
from paceline.verifier.delegating.tiers.copies import Copies, batches
from paceline.verifier.delegating.tiers.reuse import Reuse
from paceline.verifier.kv_connector import MAX_RECENT_PROMPTS

log = logging.getLogger(__name__)

MAX_QUEUED_SAVES = 1024  # requests; further ones are not saved


@dataclass(slots=True, eq=False)
class _Request:
    chain: SessionBlocks
    num_given: int  # tokens, when the engine was given it
    num_cached: int = 0  # tokens that were prefix cache hits
    saved_end: int = 0
    stores_all: bool = False  # decided at the first save


class Saver:
    """``outlasts_engine`` is whether the memory tier holds more tokens than the engine."""

    def __init__(
        self,
        layout: BlockLayout,
        tiers: TieredCache,
        copies: Copies,
        new_chain: Callable[[NewRequest], SessionBlocks],
        *,
        outlasts_engine: bool,
    ) -> None:
        self.recent: deque[SessionBlocks] = deque(maxlen=MAX_RECENT_PROMPTS)  # of closed requests, newest first
        self._reuse = Reuse(layout.alignment)
        self._layout = layout
        self._tiers = tiers
        self._copies = copies
        self._new_chain = new_chain
        self._copies_all = tiers.write_policy is not WritePolicy.SELECTIVE or outlasts_engine
        self._requests: dict[int, _Request] = {}  # by id
        self._watched: dict[int, _Request] = {}  # those for which a step may start a save
        self._queue: dict[_Request, None] = {}
        self._has_saves = asyncio.Event()
        self._warn = RateLimitedLogger(log)

    @property
    def chains(self) -> list[SessionBlocks]:
        return [request.chain for request in self._requests.values()]

    async def run(self) -> None:
        while True:
            await self._has_saves.wait()
            self._has_saves.clear()
            while self._queue:
                del self._queue[request := next(iter(self._queue))]
                with self._losing_only_hits():
                    await self._save(request)

    def on_update(self, update: BatchUpdate) -> None:
        for request_id in update.closed:
            self._watched.pop(request_id, None)
            if (request := self._requests.pop(request_id, None)) is not None:
                self._enqueue(request)
                self.recent.appendleft(request.chain)
        for source in update.added:
            request = _Request(self._new_chain(source), len(source.tokens))
            self._requests[source.request_id] = self._watched[source.request_id] = request

    def on_step(self, result: BatchResult) -> None:
        """Queue the requests whose prefill has ended. Call it after the step's tokens are committed."""
        for request_id in result.failures:  # its KV cache may be the cause
            self._watched.pop(request_id, None)
            if (failed := self._requests.pop(request_id, None)) is not None:
                self._queue.pop(failed, None)
        for request_id, request in list(self._watched.items()):
            if not request.saved_end and (details := result.details.get(request_id)) is not None:
                request.num_cached = max(request.num_cached, details.num_cached_tokens or 0)
            if len(request.chain.tokens) > request.num_given and request.chain.cacheable_end > request.saved_end:
                self._enqueue(request)
                if not self._copies_all:  # its output is saved when it is closed
                    del self._watched[request_id]

    async def store(self, chain: SessionBlocks) -> None:
        """Write a text to the stores whatever the policy, with its last checkpoint and its prompt's."""
        with self._losing_only_hits():
            chain.update()
            if chain.end:
                await self._store(chain, chain.end, [chain.prompt_len])

    def _enqueue(self, request: _Request) -> None:
        if request.chain.cacheable_end and len(self._queue) < MAX_QUEUED_SAVES:
            self._queue[request] = None
            self._has_saves.set()

    async def _save(self, request: _Request) -> None:
        chain = request.chain
        chain.update()
        start, request.saved_end = request.saved_end, chain.end
        policy = self._tiers.write_policy
        may_store = bool(self._tiers.tiers) and policy is not WritePolicy.BACK
        ends: tuple[int, ...] = ()
        if start:
            num_seen = start
            self._reuse.record_new(chain, start)
        else:
            num_seen = chain.align(max(request.num_cached, self._reuse.record_use(chain)))
            is_worth_it = self._reuse.record_new(chain, num_seen)
            request.stores_all = may_store and (is_worth_it or policy is WritePolicy.THROUGH)
            # A hybrid model also has a checkpoint where the prompt left an earlier text, such as a system prompt.
            ends = (num_seen, request.num_given)
        if request.stores_all:
            await self._store(chain, chain.end, ends, start=start)
            return
        if may_store and num_seen > start:
            await self._store(chain, num_seen, ends)
        if self._copies_all:
            await self._keep(chain, num_seen if may_store else start, ends)

    @contextmanager
    def _losing_only_hits(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001  # logged
            self._warn("failed to save KV blocks: %r", error, cause=error)

    async def _parts(self, chain: SessionBlocks, start: int, end: int, ends: Sequence[int]) -> list[list[KeyedBlock]]:
        """Return the full blocks in a range, and the engine's checkpoints. Each is useless after a missing block."""
        parts = [chain.full_blocks(start, end)]
        if self._layout.has_checkpoints:
            limits = [chain.align(min(limit, end)) for limit in (*ends, end)]
            positions = await self._copies.run(lambda: chain.prefix.checkpoints(limits))
            parts += map(chain.checkpoint, sorted(set(positions)))
        return parts

    async def _keep(self, chain: SessionBlocks, start: int, ends: Sequence[int]) -> None:
        """Copy new blocks to the memory tier."""
        for blocks in await self._parts(chain, start, chain.end, ends):
            missing = [block for block in blocks if block.keys[-1].key not in self._tiers.memory]
            for batch in batches(missing, STAGING_BYTES):
                if not await self._copy(chain, batch, write_through=False):
                    break

    async def _store(self, chain: SessionBlocks, end: int, ends: Sequence[int], *, start: int = 0) -> None:
        tiers = self._tiers

        def is_wanted(block: KeyedBlock) -> bool:
            return any(map(tiers.stores_want, block.keys))

        for blocks in await self._parts(chain, start, end, ends):
            await tiers.check(keys_of(blocks))
            await tiers.write_out(
                [key for key in keys_of(blocks) if key.key in tiers.memory and tiers.stores_want(key)]
            )
            for batch in batches(list(filter(is_wanted, blocks)), STAGING_BYTES):
                await tiers.wait_for_room(sum(block.num_bytes + HEADER_BYTES * len(block.keys) for block in batch))
                if not (any(map(is_wanted, batch)) and await self._copy(chain, batch, write_through=True)):
                    break

    async def _copy(self, chain: SessionBlocks, blocks: Sequence[KeyedBlock], *, write_through: bool) -> bool:
        """Return whether the engine had all of them."""
        keys = keys_of(blocks)
        records = await self._copies.read(chain, blocks)
        for key, record in zip(keys, records, strict=False):
            self._tiers.put(key, record, chain.tenant, write_through=write_through)
        return len(records) == len(keys)
