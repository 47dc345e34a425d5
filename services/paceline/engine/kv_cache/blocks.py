"""Moves blocks (runs of published KV pages) between an engine and the cache tiers.

    save: step ─▶ publish ─▶ take_new_blocks ─▶ read ─▶ tiers
    load: tiers ─▶ begin_load ─▶ write ─▶ finish_load ─▶ idle pages

Loaded pages are prefix cache hits like any others. A load never waits for context features; a session on pages without
them runs without the drafters that need them. ``read`` and ``write`` run on the engine's thread, and the other methods
are bookkeeping.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from paceline.engine.kv_cache.checkpoints import CheckpointPool
from paceline.engine.kv_cache.page_split import PageSplit
from paceline.engine.kv_cache.pages import BlockTable, PendingPrefix
from paceline.engine.kv_cache.prefix import hash_prompt, make_salt
from paceline.engine.kv_cache.sizes import PAGE, block_pages

KV = ""  # name of the segment that every block has; feature segments are named after their projector


class PageMemory(Protocol):
    """The storage behind pages, divided into segments."""

    @property
    def segments(self) -> Mapping[str, int]:
        """Bytes per page in each segment."""

    def read_pages(self, segment: str, pages: Sequence[int], into: memoryview) -> None: ...

    def write_pages(self, segment: str, pages: Sequence[int], data: memoryview) -> None: ...


class CheckpointMemory(Protocol):
    """The storage behind the slots of checkpoints."""

    slot_bytes: int

    def read(self, slot: int, offset: int, into: memoryview) -> None: ...

    def write(self, slot: int, offset: int, data: memoryview) -> None: ...


class Checkpoints(NamedTuple):
    pool: CheckpointPool
    memory: CheckpointMemory

    def write(self, page_hash: bytes, pieces: Sequence[memoryview]) -> None:
        """Copy in a slot, unless the pool has it or has no room. Call it in the engine's thread."""
        if self.pool.slot_of(page_hash) is not None or (slot := self.pool.allocate()) is None:
            return
        try:
            offset = 0
            for piece in pieces:
                self.memory.write(slot, offset, piece)
                offset += len(piece)
            self.pool.publish([page_hash], [slot])
        finally:
            self.pool.release([slot])


class WholeBlocks(NamedTuple):
    """The blocks of the same model on an engine whose sliding-window layers keep every token."""

    facts: tuple[object, ...]
    pages: int
    split: PageSplit


@dataclass(frozen=True, slots=True)
class Block:
    """Identifies a block by the hash of its last page, which covers all tokens up to there."""

    prefix_hash: bytes
    parent_hash: bytes | None  # of the previous block; None for the first


class FullBlock(NamedTuple):
    """A block whose pages a session has all published."""

    block: Block
    pages: tuple[int, ...]
    segments: tuple[str, ...]  # those present; loaded pages may lack features


class Blocks:
    """A block-level view of one engine's KV cache.

    Args:
        facts: Values that determine the byte layout of a block. They become part of its cache key.
        pages: Pages per block; defaults to ``sizes.block_pages``.
        checkpoints: Given if the table has them. A block is then one page, since a checkpoint may follow any.
        split: Given if the table has windows.
    """

    def __init__(
        self,
        table: BlockTable,
        memory: PageMemory,
        numerics_class: str,
        *,
        facts: tuple[object, ...] = (),
        pages: int | None = None,
        checkpoints: CheckpointMemory | None = None,
        split: PageSplit | None = None,
    ) -> None:
        self._table = table
        self._memory = memory
        self._numerics_class = numerics_class
        self.pages = pages or block_pages(memory.segments[KV])
        self.checkpoints: Checkpoints | None = None
        if table.checkpointed is not None and checkpoints is not None:
            self.pages = 1
            self.checkpoints = Checkpoints(table.checkpointed.checkpoints, checkpoints)
        self.facts = (PAGE, self.pages, *facts)
        self.whole: WholeBlocks | None = None
        if split is not None:
            self.facts = (*self.facts, "windowed layers", *sorted(split.windowed_layers))
            whole_pages = block_pages(split.page_bytes)
            self.whole = WholeBlocks((PAGE, whole_pages, *facts), whole_pages, split)

    @property
    def tokens(self) -> int:
        """Tokens per block."""
        return self.pages * PAGE

    @property
    def segments(self) -> dict[str, int]:
        """Bytes per block in each segment."""
        return {name: self.pages * size for name, size in self._memory.segments.items()}

    def take_new_blocks(self, session_id: str) -> list[FullBlock]:
        """Return the blocks that a session completed since the last call. They are valid until the next step starts."""
        if session_id not in self._table:
            return []
        session = self._table.session_pages(session_id)
        first = session.num_reported // self.pages
        session.num_reported = len(session.hashes)
        new = range(first, len(session.hashes) // self.pages)
        return [
            self._full_block(block_of(session.hashes, i, self.pages), self._block_pages(session.pages, i)) for i in new
        ]

    def take_new_slots(self, session_id: str, new_blocks: Sequence[FullBlock]) -> list[bytes]:
        """Return the hashes of the checkpoint slots to save with a session's new blocks.

        Every window page is saved, so that the tiers can serve positions whose window the engine has released.
        """
        if self._table.states is not None:
            return self._table.states.take_new_checkpoints(session_id)
        return [new.block.prefix_hash for new in new_blocks]

    def find_resident(self, hashes: Sequence[bytes], index: int) -> FullBlock | None:
        """Return block ``index`` of a prefix if the engine has all of it. It is valid until the next step starts."""
        pages = self._table.resident_pages(hashes[index * self.pages : (index + 1) * self.pages])
        return self._full_block(block_of(hashes, index, self.pages), tuple(pages)) if len(pages) == self.pages else None

    def read(self, pages: Sequence[int], segment: str, into: memoryview) -> None:
        self._memory.read_pages(segment, pages, into)

    def page_hashes(self, cache_scope: str, tokens: Sequence[int]) -> list[bytes]:
        """Hash the pages of a prompt's full blocks, excluding the last token, which is always computed."""
        salt = make_salt(self._numerics_class, cache_scope, page=PAGE)
        hashes = hash_prompt(salt, tuple(tokens[:-1]), PAGE)
        return list(hashes[: len(hashes) // self.pages * self.pages])

    def split(self, hashes: Sequence[bytes]) -> list[Block]:
        """Group a prefix's page hashes into blocks."""
        return [block_of(hashes, index, self.pages) for index in range(len(hashes) // self.pages)]

    def count_resident(self, hashes: Sequence[bytes]) -> int:
        """Count the leading blocks of a prefix that are entirely in the engine."""
        return self._table.count_resident(hashes) // self.pages

    def begin_load(self, hashes: Sequence[bytes], num_resident: int) -> PendingPrefix | None:
        """Allocate the missing pages of a prefix, whose first ``num_resident`` blocks will not be loaded.

        Returns None if nothing is missing, the pages do not fit, or one of those blocks was evicted in the meantime.
        """
        return self._table.begin_load(hashes) if self.count_resident(hashes) >= num_resident else None

    def write(self, pending: PendingPrefix, index: int, segment: str, data: memoryview) -> None:
        """Copy in block ``index`` of the prefix. Resident pages are skipped, since sessions may be reading them."""
        skipped = max(0, pending.num_resident - index * self.pages)
        if skipped < self.pages:
            offset = skipped * self._memory.segments[segment]
            self._memory.write_pages(segment, self._block_pages(pending.pages, index)[skipped:], data[offset:])

    def mark_missing(self, pending: PendingPrefix, index: int, segments: Collection[str]) -> None:
        """Record that block ``index`` was loaded without these feature segments."""
        start = max(pending.num_resident, index * self.pages)  # resident pages keep what they have
        self._table.mark_missing(pending.pages[start : (index + 1) * self.pages], frozenset(segments))

    def finish_load(self, pending: PendingPrefix, num_blocks: int) -> None:
        """Publish the first ``num_blocks`` blocks of the prefix and free the other pages."""
        self._table.finish_load(pending, max(pending.num_resident, num_blocks * self.pages))

    def _full_block(self, block: Block, pages: tuple[int, ...]) -> FullBlock:
        missing = self._table.missing_features(pages)
        segments = tuple(segment for segment in self._memory.segments if segment not in missing)
        return FullBlock(block, pages, segments)

    def _block_pages(self, pages: Sequence[int], index: int) -> tuple[int, ...]:
        return tuple(pages[index * self.pages : (index + 1) * self.pages])


def block_of(hashes: Sequence[bytes], index: int, pages: int) -> Block:
    """Return block ``index`` of a prefix, with so many pages per block."""
    end = (index + 1) * pages
    return Block(hashes[end - 1], hashes[end - pages - 1] if index else None)
