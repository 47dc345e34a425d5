"""Blocks: runs of published pages on their way out of an engine, and into it from wherever they were kept.

    step ─▶ publish ─▶ news: these are whole now ─▶ read ─▶ the tiers
    the tiers ─▶ expect ─▶ write ─▶ settle ─▶ idle pages, found like those that another session computed

So a session that starts on them need not know where they came from. Some come without features, for which nobody waits:
sessions on them go without drafters that read those. ``read`` and ``write`` run in the engine's thread; all else is
bookkeeping. What a block's bytes mean depends on the engine: ``facts`` says on what.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from paceline.engine.kv_cache.pages import BlockTable, Incoming
from paceline.engine.kv_cache.prefix import keys, salt_of
from paceline.engine.kv_cache.sizes import PAGE, block_pages

KV = ""  # the segment that every block has; context features are segments named by their projector


class PageMemory(Protocol):
    """The bytes behind pages, segment by segment."""

    @property
    def segments(self) -> Mapping[str, int]:
        """Bytes of a page in each segment."""
        ...

    def read_pages(self, segment: str, pages: Sequence[int], into: memoryview) -> None:
        """Copy pages out, one after the other."""
        ...

    def write_pages(self, segment: str, pages: Sequence[int], data: memoryview) -> None:
        """Copy pages in."""
        ...


@dataclass(frozen=True, slots=True)
class Block:
    """What a block holds, by the chain of its last page: all tokens up to there. See ``prefix``."""

    chain: bytes
    before: bytes | None  # that of the block before it; None for the first


class FullBlock(NamedTuple):
    """A block that a session made whole."""

    block: Block
    pages: tuple[int, ...]
    segments: tuple[str, ...]  # those it has: what a session started on may have come without features


class Blocks:
    """The blocks of one engine.

    Args:
        pages: in a block; by default what ``sizes.block_pages`` says.
        facts: what fixes the meaning of a block's bytes, beside its chain.
    """

    def __init__(
        self,
        table: BlockTable,
        memory: PageMemory,
        numerics_class: str,
        *,
        facts: tuple[object, ...] = (),
        pages: int | None = None,
    ) -> None:
        self._table, self._memory, self._numerics_class = table, memory, numerics_class
        self.pages = pages or block_pages(memory.segments[KV])
        self.facts = (PAGE, self.pages, *facts)

    @property
    def tokens(self) -> int:
        """Positions of a block."""
        return self.pages * PAGE

    @property
    def segments(self) -> dict[str, int]:
        """Bytes of a block in each segment."""
        return {name: self.pages * size for name, size in self._memory.segments.items()}

    # Out ------------------------------------------------------------------------------------------------------------

    def news(self, session_id: str) -> list[FullBlock]:
        """Blocks that a session has made whole since this was last asked.

        Their pages are good until the next step is launched.
        """
        if session_id not in self._table:
            return []
        holding = self._table.holding(session_id)
        first, holding.told = holding.told // self.pages, len(holding.keys)
        whole = range(first, len(holding.keys) // self.pages)
        return [self._whole(self._block(holding.keys, number), self._run(holding.pages, number)) for number in whole]

    def read(self, pages: Sequence[int], segment: str, into: memoryview) -> None:
        """Copy a block out."""
        self._memory.read_pages(segment, pages, into)

    # In -------------------------------------------------------------------------------------------------------------

    def chains(self, tenant: str, tokens: Sequence[int]) -> list[bytes]:
        """Of the pages of a prefix that makes whole blocks. The last token is always computed, so it is in none."""
        salt = salt_of(self._numerics_class, tenant, page=PAGE)
        return list(keys(salt, tokens[: (len(tokens) - 1) // self.tokens * self.tokens], page=PAGE))

    def of(self, chains: Sequence[bytes]) -> list[Block]:
        """The blocks of a prefix."""
        return [self._block(chains, number) for number in range(len(chains) // self.pages)]

    def here(self, chains: Sequence[bytes]) -> int:
        """How many of its first blocks are in the engine as a whole."""
        return self._table.leading(chains) // self.pages

    def expect(self, chains: Sequence[bytes], here: int) -> Incoming | None:
        """Set pages aside for what isn't here of a prefix, whose first ``here`` blocks won't come.

        None if all is here, or there is no room, or if some of those blocks have been evicted since they were counted.
        """
        return self._table.expect(chains) if self.here(chains) >= here else None

    def write(self, incoming: Incoming, number: int, segment: str, data: memoryview) -> None:
        """Copy a prefix's block of that number in, but for pages that were here: others may be reading them."""
        skipped = max(0, incoming.here - number * self.pages)
        if skipped < self.pages:
            size = self._memory.segments[segment]
            self._memory.write_pages(segment, self._run(incoming.pages, number)[skipped:], data[skipped * size :])

    def came_without(self, incoming: Incoming, number: int, segments: Collection[str]) -> None:
        """There are no such features of a prefix's block of that number."""
        start = max(incoming.here, number * self.pages)  # those before it were here, with whatever they have
        self._table.came_without(incoming.pages[start : (number + 1) * self.pages], frozenset(segments))

    def settle(self, incoming: Incoming, blocks: int) -> None:
        """So many blocks of the prefix are here now; the others won't come."""
        self._table.settle(incoming, max(incoming.here, blocks * self.pages))

    def _whole(self, block: Block, pages: tuple[int, ...]) -> FullBlock:
        lacking = self._table.lacking(pages)
        return FullBlock(block, pages, tuple(each for each in self._memory.segments if each not in lacking))

    def _run(self, pages: Sequence[int], number: int) -> tuple[int, ...]:
        return tuple(pages[number * self.pages : (number + 1) * self.pages])

    def _block(self, chains: Sequence[bytes], number: int) -> Block:
        end = (number + 1) * self.pages
        return Block(chains[end - 1], chains[end - self.pages - 1] if number else None)
