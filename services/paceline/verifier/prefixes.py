"""What was computed elsewhere of a session's tokens, brought into the engine before it starts; what is computed here,
handed on.

    opened ─▶ held back ─▶ are there blocks that can be read sooner than computed? ─▶ written to pages ─▶ goes on
    step over ─▶ blocks that are whole now ─▶ copied in the engine's thread, ahead of the next step ─▶ the tiers

Context features come with their block, or don't: a projector may be new, or a tier may have lost them. The session
starts all the same, on the KV state, and is drafted for by somebody who doesn't read them.

After a restart many sessions begin alike. One of them has its blocks brought, and the others wait for these, no longer
than computing them takes, instead of making room for the same once more.

Nothing that goes wrong here ends a request or a step: what doesn't come is computed. Others' steps don't wait for any
of this, but for the copying itself: a block takes the engine's thread about a hundredth of the time that computing it
does.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from contextlib import aclosing, suppress
from functools import partial

from paceline.cache.blocks import HEADER_BYTES, key_of, layout_of, seal_in
from paceline.cache.tiers import ChainedKey, Found, Payloads, Tiers
from paceline.engine.interface import StepPlan
from paceline.engine.kv.blocks import KV, Block, Blocks, FullBlock
from paceline.engine.kv.pages import Incoming
from paceline.nouns.messages import SessionOpen
from paceline.runtime.compute import ComputeThread
from paceline.verifier.verifier import Verifier

log = logging.getLogger(__name__)

HAND_OVER_S = 5.0  # of a verifier's time to leave; rounds go on meanwhile
MAX_LOADING = 64  # sessions whose blocks are on their way; others compute theirs


class Prefixes:
    """The way between one engine and its tiers. Belongs to the event loop.

    Args:
        thread: the engine's own.
        wake: called when a session goes on.
    """

    def __init__(
        self,
        verifier: Verifier,
        blocks: Blocks,
        thread: ComputeThread,
        tiers: Tiers,
        *,
        wake: Callable[[], None],
    ) -> None:
        self._verifier, self._blocks, self._thread, self._tiers = verifier, blocks, thread, tiers
        self._wake = wake
        self._layout = layout_of(*blocks.facts)
        self._tasks: dict[str, asyncio.Task[None]] = {}  # by session
        self._bringing: dict[bytes, asyncio.Task[None]] = {}  # by the first block that each lacks

    @property
    def loading(self) -> int:
        """Sessions whose blocks are on their way."""
        return len(self._tasks)

    async def run(self) -> None:
        """Write what the tiers are to have, until cancelled."""
        await self._tiers.run()

    def close(self) -> None:
        """Give up what is on its way."""
        for task in self._tasks.values():
            task.cancel()

    # In -------------------------------------------------------------------------------------------------------------

    def opened(self, opening: SessionOpen) -> None:
        """A session was opened: its beginning may be somewhere. Not for one that asks for its prompt's logits."""
        session_id = opening.session_id
        before = self._tasks.pop(session_id, None)
        if before is not None:  # it was opened before, under an older lease
            before.cancel()
        if opening.sampling.prompt_logprobs is None and len(self._tasks) < MAX_LOADING:
            self._verifier.hold_back(session_id)
            self._tasks[session_id] = asyncio.create_task(self._prepare(opening))
        else:
            self._verifier.go_on(session_id)

    async def _prepare(self, opening: SessionOpen) -> None:
        task = asyncio.current_task()
        assert task is not None
        try:
            await self._bring(opening.tenant, self._blocks.chains(opening.tenant, opening.tokens), task)
        except Exception:  # the session computes what didn't come
            log.exception("session %s: its blocks could not be loaded", opening.session_id)
        finally:
            if self._tasks.get(opening.session_id) is task:
                del self._tasks[opening.session_id]
                self._verifier.go_on(opening.session_id)
                self._wake()

    async def _bring(self, tenant: str, chains: list[bytes], task: asyncio.Task[None]) -> None:
        """Have the blocks of a prefix in the engine, as far as that is sooner than computing them."""
        blocks, here = self._blocks.of(chains), self._blocks.here(chains)
        other = self._bringing.get(blocks[here].chain) if here < len(blocks) else None
        if other is not None:
            await asyncio.wait([other], timeout=self._computing_s(len(blocks) - here))
            here = self._blocks.here(chains)
        self._tiers.used(self._links(blocks[:here]), tenant)
        if here == len(blocks):
            return
        first = blocks[here].chain
        self._bringing.setdefault(first, task)
        try:
            links = self._links(blocks[here:])
            size = len(links) * sum(self._blocks.segments.values())
            found = await self._tiers.find(links, size=size, computing_s=self._computing_s(len(links)))
            if found is not None:
                await self._load(tenant, chains, here, found)
        finally:
            if self._bringing.get(first) is task:
                del self._bringing[first]

    def _computing_s(self, blocks: int) -> float:
        return self._verifier.computing_s(blocks * self._blocks.tokens)

    async def _load(self, tenant: str, chains: list[bytes], here: int, found: Found) -> None:
        """Write what was found to pages, behind the blocks that are here, and let it be found there. While some is
        written, more comes."""
        coming = here
        incoming = self._blocks.expect(chains[: (here + len(found.links)) * self._blocks.pages], here)
        if incoming is None:
            return
        writing: asyncio.Future[None] | None = None
        try:
            async with aclosing(self._tiers.read(found, tenant)) as reading:
                async for blocks in reading:
                    if writing is not None:
                        await writing
                    here = coming
                    for number, payloads in enumerate(blocks, here):
                        pairs = zip(self._blocks.segments, payloads, strict=True)
                        if missing := [segment for segment, payload in pairs if payload is None]:
                            self._blocks.came_without(incoming, number, missing)
                    writing = self._thread.start(partial(self._write, incoming, here, blocks))
                    coming += len(blocks)
            if writing is not None:
                await writing
            here = coming
        finally:
            self._blocks.settle(incoming, here)

    def _write(self, incoming: Incoming, first: int, blocks: list[Payloads]) -> None:
        for number, payloads in enumerate(blocks, first):
            for segment, payload in zip(self._blocks.segments, payloads, strict=True):
                if payload is not None:
                    self._blocks.write(incoming, number, segment, payload)

    # Out ------------------------------------------------------------------------------------------------------------

    def computed(self, plan: StepPlan) -> None:
        """A step is over, and the next one not launched yet: what it completed is copied before that one runs."""
        try:
            for piece in plan.slices:
                tenant = self._verifier.tenant(piece.session_id)
                news = self._blocks.news(piece.session_id)
                if news and tenant is not None:
                    copied = self._thread.start(partial(self._copy, news))
                    copied.add_done_callback(partial(self._hand_on, tenant))
        except Exception:  # the step is none the worse for it
            log.exception("step %d: what it computed could not be kept", plan.step_id)

    async def hand_over(self, limit_s: float = HAND_OVER_S) -> None:
        """Have the stores hold the blocks of all sessions, so that whoever takes them over needn't compute them."""
        with suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                for tenant, tokens in self._verifier.texts() if self._tiers.tiers else ():
                    await self._tiers.write_out(self._links(self._blocks.of(self._blocks.chains(tenant, tokens))))

    def _copy(self, news: list[FullBlock]) -> list[tuple[ChainedKey, memoryview]]:
        """Records of blocks, made in the engine's thread."""
        records = []
        for block, pages, segments in news:
            [link] = self._links([block])
            for each, (segment, size) in zip(link.records, self._blocks.segments.items(), strict=True):
                if segment in segments:
                    record = bytearray(HEADER_BYTES + size)
                    self._blocks.read(pages, segment, memoryview(record)[HEADER_BYTES:])
                    records.append((each, seal_in(each.key, record)))
        return records

    def _hand_on(self, tenant: str, copied: asyncio.Future[list[tuple[ChainedKey, memoryview]]]) -> None:
        if copied.cancelled():
            return
        if copied.exception() is not None:
            log.error("blocks could not be copied", exc_info=copied.exception())
            return
        for link, record in copied.result():
            self._tiers.keep(link, record, tenant)

    def _links(self, blocks: Iterable[Block]) -> list[ChainedKey]:
        """Of each block its KV state, and beside it its features."""
        features = [segment for segment in self._blocks.segments if segment != KV]
        return [
            ChainedKey(
                key_of(block.chain, self._layout),
                None if block.before is None else key_of(block.before, self._layout),
                tuple(key_of(block.chain, self._layout, each) for each in features),
            )
            for block in blocks
        ]
