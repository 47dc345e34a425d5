"""The interface through which the cache tiers reach the prefix cache of an engine that owns its KV cache.

Blocks are addressed by their tokens and never by a request, so they can be copied for as long as the engine caches
them, and a loaded block is an ordinary prefix cache hit. Their bytes pass through a staging file that both sides map.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

from paceline.types.images import ImageSpan

# Or one block, if that is larger. A copy may wait for two steps, which are long while prompts are prefilled.
STAGING_BYTES = 128 << 20


class LayerGroup(NamedTuple):
    """Layers whose pages are allocated together."""

    block_tokens: int
    block_bytes: int  # of all ranks
    reach: int = 0  # how many earlier tokens a position needs: a window's length, 1 for a recurrent state, 0 for all


class Block(NamedTuple):
    group: int
    end: int  # in tokens


@dataclass(frozen=True, slots=True)
class BlockLayout:
    """A *checkpoint* is the blocks that the groups with a reach need at some position."""

    groups: tuple[LayerGroup, ...] = ()
    alignment: int = 0  # a prefix can be resumed at multiples of this many tokens
    lookahead: int = 0  # tokens after a block on which it depends, because a head has read them
    digest: bytes = b""  # identifies the bytes of a block, and becomes part of its cache key
    staging_path: str = ""
    unsupported: str = ""  # why this engine's KV cache cannot be copied; if set, nothing else may be used

    @property
    def has_checkpoints(self) -> bool:
        return any(group.reach for group in self.groups)

    def full_blocks(self, start: int, end: int) -> list[Block]:
        """Return the blocks of the groups without a reach between two aligned positions, in the order of their ends."""
        return [
            Block(index, block_end)
            for at in range(start, end, self.alignment)
            for index, group in enumerate(self.groups)
            if not group.reach
            for block_end in range(at + group.block_tokens, at + self.alignment + 1, group.block_tokens)
        ]

    def checkpoint(self, position: int) -> list[Block]:
        return [
            Block(index, end)
            for index, group in enumerate(self.groups)
            if group.reach
            for end in reversed(range(position, max(0, position - group.reach), -group.block_tokens))
        ]


class CachedPrefix(Protocol):
    """The blocks of one tenant's token sequence.

    ``extend`` and the counts may be called while a step runs, which may evict what they count. The other methods
    run between two steps. They only start a copy, which must be awaited before the next.
    """

    def extend(self, tokens: Sequence[int]) -> None:
        """Append committed tokens."""

    def count_resident(self, limit: int) -> int:
        """Return the aligned length, at most ``limit``, up to which the engine has the groups without a reach."""

    def count_resumable(self, limit: int) -> int:
        """Like ``count_resident``, but the engine must have a checkpoint there too."""

    def count_in_use(self, limit: int) -> int:
        """Like ``count_resident``, but only running requests' pages count, which take no further room."""

    def read(self, blocks: Sequence[Block]) -> int:
        """Copy these to the staging file, back to back, up to the first that the engine lacks. Return how many."""

    def begin_load(self, blocks: Sequence[Block]) -> bool:
        """Allocate these, and keep the resident prefix from being evicted. Return False if they do not fit."""

    def write(self, count: int) -> None:
        """Copy the load's next blocks from the staging file."""

    def finish_load(self, num_written: int) -> None:
        """Publish the load's first blocks, and free the others. Does nothing without a load."""


class BlockCache(Protocol):
    @property
    def layout(self) -> BlockLayout: ...

    def new_prefix(self, cache_scope: str, tokens: Sequence[int], images: Sequence[ImageSpan]) -> CachedPrefix: ...

    def wait_for_copy(self) -> None:
        """Block until the last read or write has ended, and raise if it failed. Not for the engine's thread."""

    def checkpoint_requests(self) -> None:
        """Give every running request a checkpoint near its current position. Call it between two steps."""
