"""Follows a verifier's sessions, and moves their KV blocks between the engine and the cache tiers.

    opened ─▶ paused while its prefix is loaded ─▶ prefilled: saved ─▶ finished: its output is saved

Only the policy `through`, and an engine that reports its steps to ``save``, save in between.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress

from paceline.cache.prefixes.tiers import TieredCache, WritePolicy
from paceline.common.types.messages import SessionOpen
from paceline.engine.kv_cache.block_layout import Block
from paceline.verifier.sessions import VerifierSession
from paceline.verifier.tiers.chain import Chain
from paceline.verifier.tiers.engine_cache import EngineCache
from paceline.verifier.tiers.errors import losing_only_hits
from paceline.verifier.tiers.loader import Loader
from paceline.verifier.tiers.pricing import Pricing
from paceline.verifier.tiers.room import Room
from paceline.verifier.tiers.saver import CachedSession, Saver
from paceline.verifier.verifier import Verifier

FLUSH_TIMEOUT_S = 5.0  # part of the drain time; rounds continue meanwhile
MAX_RECENT_PROMPTS = 16  # written to the stores at shutdown
SAVE_RECENT_TIMEOUT_S = 15.0  # part of the drain time
TYPICAL_PREFIX_TOKENS = 8192
ASSUMED_BYTES_PER_S = 1e9  # of a store that has not been read yet


class KvConnector:
    """Use it from the event loop only.

    Args:
        token_s: returns the least time of a prefilled token.
        wake: called when a session resumes.
        room: needed by an engine that schedules its own requests.
    """

    def __init__(
        self,
        verifier: Verifier,
        engine: EngineCache,
        tiers: TieredCache,
        *,
        token_s: Callable[[], float],
        wake: Callable[[], None],
        room: Room | None = None,
    ) -> None:
        self._verifier = verifier
        self._engine = engine
        self._tiers = tiers
        self._wake = wake
        self._room = room
        self._pricing = Pricing(token_s)
        self._saver = Saver(engine, tiers, self._pricing)
        self._loader = Loader(tiers, self._pricing, room, is_busy=self._is_decoding, before_load=self._saver.save_due)
        self._sessions: dict[VerifierSession, CachedSession] = {}
        self._loads: dict[VerifierSession, asyncio.Task[None]] = {}
        self._prefilling: set[VerifierSession] = set()
        self._recent: deque[CachedSession] = deque(maxlen=MAX_RECENT_PROMPTS)  # that have ended, newest first
        verifier.on_end = self._on_end

    async def run(self) -> None:
        await asyncio.gather(self._tiers.run(), self._saver.run())

    def close(self) -> None:
        for task in self._loads.values():
            task.cancel()

    def on_open(self, opening: SessionOpen) -> None:
        """Start loading a new session's prefix, unless prompt logprobs require computing all of it."""
        session = self._verifier.session(opening.session_id)
        assert session is not None, opening.session_id
        self._sessions[session] = CachedSession(self._engine.new_prefix(Chain(self._engine.layout, session.ledger)))
        if opening.sampling.prompt_logprobs is None:
            self._verifier.begin_kv_load(opening.session_id)
            self._loads[session] = asyncio.create_task(self._load(session))
        else:
            self._prefilling.add(session)

    def on_step(self, prefills: Sequence[tuple[int, int]], duration_s: float, *, has_decodes: bool) -> None:
        """Call it after a step's tokens are committed. ``prefills`` are its ranges of prompt positions."""
        if prefills or has_decodes:
            self._pricing.record_step(prefills, duration_s, has_decodes=has_decodes)
        for session in [session for session in self._prefilling if _has_output(session)]:
            self._on_prefilled(session)
        if self._tiers.write_policy is WritePolicy.THROUGH:
            for session, cached in self._sessions.items():
                if cached.prefix.chain.cacheable_end > cached.saved_end and _has_output(session):
                    self._saver.save_soon(cached, with_checkpoints=not self._engine.reports_checkpoints)
        if self._room is not None:
            self._room.on_step()

    def save(self, session: VerifierSession, end: int, checkpoints: Sequence[Block]) -> None:
        """Queue a copy of a session's new blocks at once, before the next step can overwrite them."""
        cached = self._sessions.get(session)
        if cached is None:  # the step may have finished it
            cached = next((other for other in self._recent if other.prefix.chain.ledger is session.ledger), None)
        if cached is not None:
            self._saver.save(cached, end, checkpoints)

    def read_cost(self, name: str) -> float:
        """See ``Executor.read_cost``. It is rounded, because routers are told of every change."""
        speed = next((tier.speed for tier in self._tiers.tiers if tier.name == name), None)
        if speed is None:
            return 1.0
        num_bytes = TYPICAL_PREFIX_TOKENS * self._engine.layout.token_bytes
        read_s = speed.seconds(num_bytes) if speed.is_measured else num_bytes / ASSUMED_BYTES_PER_S
        prefill_s = self._pricing.prefill_s(0, TYPICAL_PREFIX_TOKENS)
        return round(read_s / prefill_s, 1) if read_s < prefill_s else 1.0

    async def flush(self, timeout_s: float = FLUSH_TIMEOUT_S) -> None:
        """Write all sessions' blocks to the stores, so that verifiers taking them over need not recompute them."""
        if not self._tiers.tiers:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                with losing_only_hits():
                    await self._engine.checkpoint_requests()
                for cached in [cached for session, cached in self._sessions.items() if session not in self._loads]:
                    if not cached.has_failed:
                        await self._saver.store(cached)

    async def save_recent_prompts(self, timeout_s: float = SAVE_RECENT_TIMEOUT_S) -> None:
        """Write the latest prompts whatever the write policy, and finish its own writes, before the process ends."""
        if not self._tiers.tiers:
            return
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._recent:
                    await self._saver.store(self._recent.popleft())
                await self._saver.wait_until_stored()

    async def _load(self, session: VerifierSession) -> None:
        cached, started_s = self._sessions[session], time.monotonic()
        with losing_only_hits():
            await self._loader.load(cached.prefix, cached.loaded)
        now = time.monotonic()
        del self._loads[session]
        self._prefilling.add(session)
        self._pricing.record_prefill_start(cached.loaded.end, len(session.ledger.tokens), now)
        session.cache_load_s = now - started_s - cached.loaded.queued_s
        self._verifier.end_kv_load(session.session_id)
        self._wake()

    def _is_decoding(self) -> bool:
        return len(self._sessions) > len(self._loads) + len(self._prefilling)

    def _on_prefilled(self, session: VerifierSession) -> None:
        self._prefilling.remove(session)
        cached = self._sessions[session]
        self._saver.save_soon(cached, with_checkpoints=True)
        if self._room is not None:
            self._room.release(cached.prefix)
        num_cached = session.num_cached_tokens
        self._tiers.prompt_tokens["computed"] += len(session.ledger.opening.tokens) - num_cached
        for name, num_loaded in cached.loaded.tokens.items():
            self._tiers.prompt_tokens[name] += min(num_loaded, num_cached)
            num_cached -= min(num_loaded, num_cached)
        self._tiers.prompt_tokens["engine"] += num_cached

    def _on_end(self, session: VerifierSession, *, failed: bool) -> None:
        if session in self._prefilling and _has_output(session):
            self._on_prefilled(session)
        if (cached := self._sessions.pop(session, None)) is None:
            return
        self._prefilling.discard(session)
        if self._room is not None:
            self._room.release(cached.prefix)
        if (load := self._loads.pop(session, None)) is not None:
            load.cancel()
            self._verifier.end_kv_load(session.session_id)
        elif failed:
            self._saver.discard(cached)
        else:
            self._recent.appendleft(cached)
            if _has_output(session):
                self._saver.save_soon(cached, with_checkpoints=True)


def _has_output(session: VerifierSession) -> bool:
    return len(session.ledger.tokens) > len(session.ledger.opening.tokens)
