"""Copies every computed block to the memory tier, and applies the write policy for the stores.

Steps never wait for a store. A copy that starts late skips the blocks that the engine has evicted in the meantime.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial

from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.tiers import TieredCache, WritePolicy
from paceline.engine.kv_cache.block_layout import Block
from paceline.verifier.tiers.chain import KeyedBlock, links_of
from paceline.verifier.tiers.engine_cache import BlockRecords, Copied, EngineCache, EnginePrefix
from paceline.verifier.tiers.errors import losing_only_hits
from paceline.verifier.tiers.loader import LoadOutcome
from paceline.verifier.tiers.pricing import Pricing
from paceline.verifier.tiers.reuse import Reuse
from paceline.verifier.tiers.writer import Writer

SAVE_DELAY_S = 0.005  # lets a step's tokens leave first, and gathers several sessions into one launch


@dataclass(slots=True, eq=False)
class CachedSession:
    prefix: EnginePrefix
    loaded: LoadOutcome = field(default_factory=LoadOutcome)
    saved_end: int = 0
    has_failed: bool = False  # its KV cache may be the cause
    # These are decided at the first save.
    num_seen: int | None = None  # tokens that an earlier request had too
    expects_reuse: bool = False
    stores_all: bool = False


class Saver:
    def __init__(self, engine: EngineCache, tiers: TieredCache, pricing: Pricing) -> None:
        self._engine = engine
        self._tiers = tiers
        self._pricing = pricing
        self._reuse = Reuse(engine.layout.alignment, tiers.max_tracked_keys)
        self._writers = [Writer(tier, tiers.memory) for tier in tiers.tiers]
        self._due: dict[CachedSession, bool] = {}  # with whether to look for their checkpoints
        self._has_due = asyncio.Event()
        self._under_way: set[asyncio.Future[Copied] | asyncio.Task[None]] = set()

    async def run(self) -> None:
        await asyncio.gather(self._save_when_due(), *(writer.run() for writer in self._writers))

    def save_soon(self, session: CachedSession, *, with_checkpoints: bool) -> None:
        """Save all of a session's committed tokens."""
        self._due[session] = with_checkpoints or self._due.get(session, False)
        self._has_due.set()

    def discard(self, session: CachedSession) -> None:
        session.has_failed = True
        self._due.pop(session, None)
        for writer in self._writers:
            writer.discard(session.prefix)

    def save_due(self) -> None:
        due, self._due = self._due, {}
        for session, with_checkpoints in due.items():
            self.save(session, session.prefix.chain.cacheable_end)
            if with_checkpoints and self._engine.layout.has_checkpoints and session.saved_end:
                self._track(asyncio.create_task(self._save_checkpoints(session)))

    def save(self, session: CachedSession, end: int, checkpoints: Sequence[Block] = ()) -> None:
        """Save the blocks up to a computed position. The copy is queued before this returns."""
        with losing_only_hits():
            chain = session.prefix.chain
            chain.update()
            start, session.saved_end = session.saved_end, max(session.saved_end, min(chain.align(end), chain.end))
            if session.num_seen is None:
                self._record_use(session)
            elif session.saved_end > max(start, len(chain.ledger.opening.tokens)):
                self._reuse.record_new(chain, start)
            full = chain.full_blocks(start, session.saved_end)
            blocks = [*full, *map(chain.checkpoint_block, checkpoints)]
            # A selective store gets only the checkpoints that `_save_checkpoints` finds.
            self._keep_and_store(session, blocks, full if self._tiers.write_policy is WritePolicy.SELECTIVE else blocks)

    async def store(self, session: CachedSession) -> None:
        """Write a session to the stores whatever the policy, with its last checkpoint and its prompt's."""
        prefix, chain = session.prefix, session.prefix.chain
        with losing_only_hits():
            chain.update()
            blocks = chain.full_blocks(0, chain.end)
            if chain.end and chain.layout.has_checkpoints:
                blocks += await _checkpoint_blocks(prefix, [chain.ledger.opening.prompt_len, chain.end])
            await asyncio.gather(*(writer.write(prefix, blocks) for writer in self._writers))

    async def wait_until_stored(self) -> None:
        """Wait for what the policy has asked for."""
        self.save_due()
        while self._under_way:
            await asyncio.wait(self._under_way)
        for writer in self._writers:
            await writer.is_idle.wait()
        for tier in self._tiers.tiers:
            await tier.write_queued()

    async def _save_when_due(self) -> None:
        while True:
            await self._has_due.wait()
            await asyncio.sleep(SAVE_DELAY_S)
            self._has_due.clear()
            self.save_due()

    def _record_use(self, session: CachedSession) -> None:
        chain, policy = session.prefix.chain, self._tiers.write_policy
        self._tiers.memory.use([link.key for link in links_of(chain.full_blocks(0, session.loaded.end))])
        num_seen = chain.align(max(session.loaded.end, self._reuse.record_use(chain)))
        session.expects_reuse = self._reuse.record_new(chain, num_seen)
        is_selective = policy is WritePolicy.SELECTIVE
        session.num_seen = num_seen if is_selective else 0
        session.stores_all = policy is WritePolicy.THROUGH or (is_selective and session.expects_reuse)

    async def _save_checkpoints(self, session: CachedSession) -> None:
        """A hybrid model also has a checkpoint where the prompt left an earlier text, such as a system prompt."""
        chain = session.prefix.chain
        if self._engine.reports_checkpoints and not self._writers:
            return
        with losing_only_hits():
            limits = [session.num_seen or 0]
            if session.stores_all or not self._engine.reports_checkpoints:
                limits += len(chain.ledger.opening.tokens), session.saved_end
            blocks = await _checkpoint_blocks(session.prefix, limits)
            if self._engine.reports_checkpoints:  # memory already has those that are worth it
                self._enqueue(session, blocks, were_kept=True)
            else:
                self._keep_and_store(session, blocks, blocks)

    def _keep_and_store(
        self, session: CachedSession, blocks: Sequence[KeyedBlock], to_store: Sequence[KeyedBlock]
    ) -> None:
        """Copy ``blocks`` to the memory tier, and then queue those of ``to_store`` that the write policy selects."""
        memory = self._tiers.memory
        missing = [block for block in blocks if block.last_key not in memory]
        reserved = []
        for block in missing:
            if (records := self._reserve(block, session)) is None:
                break
            reserved.append(BlockRecords(block.block, records))
        enqueue = partial(self._enqueue, session, to_store, were_kept=len(reserved) == len(missing))
        if not reserved:
            enqueue()
            return

        def on_copied(copy: asyncio.Future[Copied]) -> None:
            records = [record for block in reserved for record in block.records if record is not None]
            memory.discard(record for record in records if not record.is_filled)
            with losing_only_hits():
                if not copy.cancelled() and copy.result().num_blocks == len(reserved):
                    self._pricing.record_copy(sum(len(record.data) for record in records), copy.result().seconds)
            enqueue()

        copy = session.prefix.read(reserved)
        copy.add_done_callback(on_copied)
        self._track(copy)

    def _reserve(self, block: KeyedBlock, session: CachedSession) -> list[Record | None] | None:
        """Add a block's empty records to the memory tier, or return None if that does not take them.

        Blocks that are likely to be reused rank as if they had been. Otherwise conversations that have ended would
        keep their memory, and new ones would be evicted before their second turn.
        """
        memory, tenant = self._tiers.memory, session.prefix.chain.tenant
        memory.delete(link.key for link in block.links)  # what eviction has left of it
        records: list[Record | None] = []
        for link in block.links:
            record = memory.allocate(link)
            is_kept = record is not None and memory.put(link, record, tenant, is_reused=session.expects_reuse)
            records.append(record if is_kept else None)
            if records[-1] is None and not link.is_optional:
                memory.discard(filter(None, records))
                return None
        return records

    def _enqueue(self, session: CachedSession, blocks: Sequence[KeyedBlock], *, were_kept: bool) -> None:
        is_overflow = self._tiers.write_policy is WritePolicy.BACK and not were_kept
        if not (session.stores_all or is_overflow):
            blocks = [keyed for keyed in blocks if keyed.block.end <= (session.num_seen or 0)]
        for writer in self._writers if blocks and not session.has_failed else ():
            writer.enqueue(session.prefix, blocks)

    def _track(self, work: asyncio.Future[Copied] | asyncio.Task[None]) -> None:
        self._under_way.add(work)
        work.add_done_callback(lambda _: self._under_way.discard(work))


async def _checkpoint_blocks(prefix: EnginePrefix, limits: Sequence[int]) -> list[KeyedBlock]:
    chain = prefix.chain
    aligned = [end for limit in limits if (end := chain.align(min(limit, chain.end)))]
    positions = sorted(set(await prefix.checkpoints(aligned))) if aligned else ()
    return list({block.last_key: block for position in positions for block in chain.checkpoint(position)}.values())
