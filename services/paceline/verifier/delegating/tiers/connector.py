"""Loads a new session's prefix into an engine that owns its KV cache: its full blocks, and then a checkpoint.

Without a checkpoint the session computes its prompt. vLLM then keeps one where the loaded blocks end, for the next.
"""

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from paceline.engine.interface import EngineInfo
from paceline.engine.kv_cache.block_cache import Block
from paceline.engine.numerics import prefix_class
from paceline.prefix_cache.tiers import PrefixMatch, TieredCache
from paceline.runtime.threads.compute import ComputeThread
from paceline.types.messages import SessionOpen
from paceline.verifier.delegating.process.block_cache import RemoteBlockCache, Residence
from paceline.verifier.delegating.tiers.chain import SessionBlocks, count_pieces, keys_of
from paceline.verifier.delegating.tiers.copies import Copies
from paceline.verifier.delegating.tiers.room import Room
from paceline.verifier.delegating.tiers.saver import Saver
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.kv_connector import FLUSH_TIMEOUT_S, KvConnectorBase

DEFAULT_PREFILL_TOKEN_S = 1e-4  # for an engine without a cost curve
MAX_SLOWDOWN = 16  # how many times longer than its prefill a load may take, to spare other sessions that prefill
FIRST_CANDIDATES = 64  # positions at which a checkpoint is looked for; each further lookup tries twice as many


class DelegatingKvConnector(KvConnectorBase):
    """``thread`` waits for the engine's copies. ``cost_curve`` gives its seconds per step, by ascending rows."""

    max_loads = math.inf  # they queue for room, and ``Copies`` limits those that read

    def __init__(
        self,
        verifier: DelegatingVerifier,
        info: EngineInfo,
        cache: RemoteBlockCache,
        thread: ComputeThread,
        tiers: TieredCache,
        *,
        cost_curve: Sequence[tuple[int, float]],
        wake: Callable[[], None],
    ) -> None:
        layout = self._layout = cache.layout
        # What the base class calls a block is a record here. An aligned run of tokens has these:
        run = layout.full_blocks(0, layout.alignment)
        run_bytes = sum(layout.groups[block.group].block_bytes for block in run)
        self._run_records = sum(count_pieces(layout, block.group) for block in run)
        super().__init__(verifier, tiers, block_bytes=run_bytes // max(1, self._run_records), wake=wake)
        self._verifier = verifier
        self._cache = cache
        self._token_s = min((seconds / rows for rows, seconds in cost_curve), default=DEFAULT_PREFILL_TOKEN_S)
        self._new_chain = partial(SessionBlocks, cache, prefix_class(info))
        self._room = Room(verifier)
        self._copies = Copies(cache, thread, tiers)
        self._loading_checkpoints: dict[bytes, asyncio.Event] = {}  # by prefix hash; set when they end
        outlasts_engine = tiers.memory.budget > info.kv_tokens // layout.alignment * run_bytes > 0
        self.saver = Saver(layout, tiers, self._copies, self._new_chain, outlasts_engine=outlasts_engine)

    async def run(self) -> None:
        await asyncio.gather(super().run(), self.saver.run())

    async def flush(self, timeout_s: float = FLUSH_TIMEOUT_S) -> None:
        if not self._tiers.tiers:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                if self._layout.has_checkpoints:
                    await self._copies.run(self._cache.checkpoint_requests)
                for chain in self.saver.chains:
                    await self.saver.store(chain)
                await self._tiers.wait_for_writes()

    async def _save_recent(self) -> None:
        while self.saver.recent:
            await self.saver.store(self.saver.recent.popleft())

    def _prefill_s(self, num_blocks: int) -> float:
        return self._compute_s(num_blocks * self._layout.alignment // self._run_records)

    def _compute_s(self, num_tokens: int) -> float:
        """A prefill delays every session, and a load only its own."""
        return num_tokens * self._token_s * min(max(1, self._verifier.sessions), MAX_SLOWDOWN)

    async def _load_prefix(self, opening: SessionOpen) -> float:
        chain = self._new_chain(opening)
        chain.update()
        if not chain.end:
            return 0.0
        started_s = time.monotonic()
        residence = await self._room.admit(opening, partial(_look_up, chain))
        queued_s = time.monotonic() - started_s
        if self._verifier.awaits_output(opening):
            await self._load_full_blocks(chain, residence)
            if self._layout.has_checkpoints:
                await self._load_checkpoint_once(chain)
        return queued_s

    async def _load_full_blocks(self, chain: SessionBlocks, residence: Residence) -> None:
        def count_records(residence: Residence) -> int:
            return residence.num_resident // self._layout.alignment * self._run_records

        async def count_again() -> int:
            return count_records(await _look_up(chain))

        async def load(num_local: int, found: PrefixMatch) -> None:
            start = num_local // self._run_records * self._layout.alignment
            await self._copies.load(chain, chain.full_blocks(start, chain.end), found)

        if keys := keys_of(chain.full_blocks(0, chain.end)):
            await self._load_missing(chain.tenant, keys, count_records(residence), count_again, load)

    async def _load_checkpoint_once(self, chain: SessionBlocks) -> None:
        """The choices of a request have the same prompt. One of them loads, and the others find its checkpoint."""
        key = chain.hash_at(chain.end)
        if (other_load := self._loading_checkpoints.get(key)) is not None:
            await other_load.wait()
            return
        self._loading_checkpoints[key] = asyncio.Event()
        try:
            await self._load_checkpoint(chain)
        finally:
            self._loading_checkpoints.pop(key).set()

    async def _load_checkpoint(self, chain: SessionBlocks) -> None:
        num_resident, num_resumable, _ = await _look_up(chain)
        positions = range(num_resident, num_resumable, -self._layout.alignment)
        count = FIRST_CANDIDATES
        while positions and not (position := await self._find_checkpoint(chain, positions[:count])):
            positions = positions[count:]
            count *= 2
        if positions:
            blocks = chain.checkpoint(position)
            keys = keys_of(blocks)
            size = sum(block.num_bytes for block in blocks)
            found = await self._tiers.find(keys, size=size, recompute_s=self._compute_s(position - num_resumable))
            if found is not None and len(found.links) == len(keys):
                await self._copies.load(chain, blocks, found)

    async def _find_checkpoint(self, chain: SessionBlocks, positions: range) -> int:
        """Return the first of these descending positions that the tiers have a checkpoint for, or 0.

        It asks only for the group that needs the most blocks, since the others are stored with it.
        """
        groups = self._layout.groups
        index = max(range(len(groups)), key=lambda index: groups[index].reach)
        size, _, reach = groups[index]
        ends = range(positions[0], max(0, positions[-1] - reach), -size)
        found = await self._tiers.contains([chain.key(Block(index, end)) for end in ends])
        position = positions[0]
        for end, is_present in zip(ends, found, strict=True):
            if not is_present and position - reach < end <= position:
                position = chain.align(end - 1)
        return position if position in positions else 0


async def _look_up(chain: SessionBlocks) -> Residence:
    return await asyncio.to_thread(chain.prefix.look_up, chain.end)
