"""Moves blocks (runs of published KV pages) between an engine and the cache tiers.

    save: step ─▶ publish ─▶ take_new ─▶ read ─▶ tiers
    load: tiers ─▶ begin_load ─▶ write ─▶ finish_load ─▶ idle pages

Loaded pages are prefix cache hits like any others. A load never waits for context features; a session on pages without
them runs without the drafters that need them. ``read`` and ``write`` run on the engine's thread, and the other methods
are bookkeeping.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from paceline.engine.kv_cache.checkpoints import CheckpointPool
from paceline.engine.kv_cache.page_split import PageSplit
from paceline.engine.kv_cache.pages import BlockTable, PendingPrefix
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


class NewBlocks(NamedTuple):
    """What a session has published."""

    end: int  # of its full blocks, in tokens
    checkpoint_ends: Sequence[int]  # of the new slots that are worth saving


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
        self.numerics_class = numerics_class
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

    def take_new(self, session_id: str) -> NewBlocks | None:
        """Return what a session has published, if anything is new since the last call.

        Every window page counts, so that the tiers can serve positions whose window the engine has released.
        """
        if session_id not in self._table:
            return None
        session = self._table.session_pages(session_id)
        start, end = (count // self.pages * self.tokens for count in (session.num_reported, len(session.hashes)))
        session.num_reported = len(session.hashes)
        ends: Sequence[int] = ()
        if self._table.states is not None:
            ends = self._table.states.take_new_checkpoints(session_id)
        elif self.checkpoints is not None:
            ends = range(start + PAGE, end + 1, PAGE)
        return NewBlocks(end, ends) if end > start or ends else None

    def find_resident(self, hashes: Sequence[bytes]) -> tuple[list[int], list[str]] | None:
        """Return the pages of a block, and the segments that they have. They are valid until the next step starts."""
        pages = self._table.resident_pages(hashes)
        if len(pages) < len(hashes):
            return None
        missing = self._table.missing_features(pages)
        return pages, [segment for segment in self._memory.segments if segment not in missing]

    def read(self, pages: Sequence[int], segment: str, into: memoryview) -> None:
        self._memory.read_pages(segment, pages, into)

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
            pages = tuple(pending.pages[index * self.pages + skipped : (index + 1) * self.pages])
            self._memory.write_pages(segment, pages, data[offset:])

    def mark_missing(self, pending: PendingPrefix, start: int, end: int, segments: Collection[str]) -> None:
        """Record that these tokens were loaded without some feature segments."""
        first = max(pending.num_resident, start // PAGE)  # resident pages keep what they have
        self._table.mark_missing(pending.pages[first : end // PAGE], frozenset(segments))

    def finish_load(self, pending: PendingPrefix, num_blocks: int) -> None:
        """Publish the first ``num_blocks`` blocks of the prefix and free the other pages."""
        self._table.finish_load(pending, max(pending.num_resident, num_blocks * self.pages))
