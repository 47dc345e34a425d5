"""Loads a new session's prefix from the cache tiers, for either kind of engine.

    session opened ─▶ paused ─▶ blocks that load faster than they compute are copied into the engine ─▶ resumed

After a restart, many sessions share a prefix. One loads it, and the others wait for at most its prefill time instead
of allocating pages for the same blocks.

No error here fails a request or a step: blocks that do not arrive are computed.
"""

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Protocol

from paceline.prefix_cache.tiers import ChainedKey, PrefixMatch, TieredCache
from paceline.types.messages import SessionOpen

log = logging.getLogger(__name__)

FLUSH_TIMEOUT_S = 5.0  # part of the drain time; rounds continue meanwhile
MAX_RECENT_PROMPTS = 16  # written to the stores at shutdown
SAVE_RECENT_TIMEOUT_S = 15.0  # part of the drain time


class PausesSessions(Protocol):
    def begin_kv_load(self, session_id: str) -> None:
        """Keep a session out of steps until ``end_kv_load``."""

    def end_kv_load(self, session_id: str) -> None: ...

    def record_cache_load(self, session_id: str, duration_s: float) -> None: ...


class KvConnectorBase(ABC):
    """Use it from the event loop only. ``wake`` is called when a session resumes."""

    max_loads: float = 64  # at the same time; further sessions compute their prefix

    def __init__(
        self, sessions: PausesSessions, tiers: TieredCache, *, block_bytes: int, wake: Callable[[], None]
    ) -> None:
        self._sessions = sessions
        self._tiers = tiers
        self._block_bytes = block_bytes
        self._wake = wake
        self._loads: dict[str, asyncio.Task[None]] = {}  # by session id
        self._loads_by_block: dict[bytes, asyncio.Task[None]] = {}  # by the key of the first missing block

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
        if opening.sampling.prompt_logprobs is None and len(self._loads) < self.max_loads:
            self._sessions.begin_kv_load(session_id)
            self._loads[session_id] = asyncio.create_task(self._load_session(opening))
        else:
            self._sessions.end_kv_load(session_id)

    @abstractmethod
    async def flush(self, timeout_s: float = FLUSH_TIMEOUT_S) -> None:
        """Write all sessions' blocks to the stores, so that verifiers taking them over need not recompute them."""

    async def save_recent_prompts(self, timeout_s: float = SAVE_RECENT_TIMEOUT_S) -> None:
        """Write the latest prompts to the stores whatever the write policy, so that conversations survive a restart."""
        if not self._tiers.tiers:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._save_recent()
                await self._tiers.wait_for_writes()

    @abstractmethod
    async def _save_recent(self) -> None:
        """Write the latest prompts' computed blocks that a store lacks, newest first. It must not raise."""

    @abstractmethod
    async def _load_prefix(self, opening: SessionOpen) -> float:
        """Call ``_load_missing`` for the session's blocks. Return the seconds before that, if it had to queue."""

    @abstractmethod
    def _prefill_s(self, num_blocks: int) -> float:
        """Estimate the time to compute blocks."""

    async def _load_session(self, opening: SessionOpen) -> None:
        task = asyncio.current_task()
        started_s = time.monotonic()
        try:
            started_s += await self._load_prefix(opening)
        except Exception:  # the session computes the missing blocks
            log.exception("session %s: failed to load KV blocks", opening.session_id)
        finally:
            if self._loads.get(opening.session_id) is task:
                del self._loads[opening.session_id]
                self._sessions.record_cache_load(opening.session_id, time.monotonic() - started_s)
                self._sessions.end_kv_load(opening.session_id)
                self._wake()

    async def _load_missing(
        self,
        tenant: str,
        keys: Sequence[ChainedKey],
        num_local: int,
        count_resident: Callable[[], Awaitable[int]],
        load: Callable[[int, PrefixMatch], Awaitable[None]],
    ) -> None:
        """Find the blocks after the engine's ``num_local`` that are worth loading. ``load`` also gets that number."""
        task = asyncio.current_task()
        assert task is not None
        other_load = self._loads_by_block.get(keys[num_local].key) if num_local < len(keys) else None
        if other_load is not None:
            await asyncio.wait([other_load], timeout=self._prefill_s(len(keys) - num_local))
            num_local = await count_resident()
        self._tiers.record_engine_hit(keys[:num_local], tenant)
        missing = keys[num_local:]
        if not missing:
            return
        self._loads_by_block.setdefault(missing[0].key, task)
        try:
            num_bytes = len(missing) * self._block_bytes
            found = await self._tiers.find(missing, size=num_bytes, recompute_s=self._prefill_s(len(missing)))
            if found is not None:
                await load(num_local, found)
        finally:
            if self._loads_by_block.get(missing[0].key) is task:
                del self._loads_by_block[missing[0].key]
