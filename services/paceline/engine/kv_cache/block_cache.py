"""The prefix cache of an engine that owns its KV cache, as its own process offers it to the cache tiers.

Blocks are addressed by their tokens and never by a request, so they can be copied for as long as the engine caches
them, and a loaded block is an ordinary prefix cache hit. The device copies them to and from the memory tier's arena.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from paceline.common.types.images import ImageSpan
from paceline.engine.kv_cache.block_layout import Block, BlockLayout


@dataclass(frozen=True, slots=True)
class CacheDescription:
    layout: BlockLayout | None = None
    unsupported: str = ""  # why there is no layout; nothing else may then be used
    arena_path: str = ""  # a file in memory
    budget_bytes: int = 0  # of the memory tier; the file is larger
    is_resident: bool = False  # whether all of its memory has been allocated


class CachedPrefix(Protocol):
    """The blocks of one tenant's token sequence.

    ``extend`` and the counts may be called while a step runs, which may evict what they count. The other methods run
    between two steps. ``offsets`` are those of the blocks' parts in the arena, one after the other.
    """

    def extend(self, tokens: Sequence[int]) -> None:
        """Append committed tokens."""

    def count_resident(self, limit: int) -> int:
        """Return the aligned length, at most ``limit``, up to which the engine has the groups without a reach."""

    def count_resumable(self, limit: int) -> int:
        """Like ``count_resident``, but the engine must have a checkpoint there too."""

    def count_in_use(self, limit: int) -> int:
        """Like ``count_resident``, but only running requests' pages count, which take no further room."""

    def read(self, blocks: Sequence[Block], offsets: Sequence[int]) -> int:
        """Queue a copy of these, up to the first that the engine lacks, and hold them. Return how many."""

    def finish_read(self) -> None:
        """Release the blocks of the oldest read that had any."""

    def begin_load(self, blocks: Sequence[Block]) -> None:
        """Allocate these if they fit, and keep the resident prefix from being evicted."""

    def write(self, count: int, offsets: Sequence[int]) -> int:
        """Queue a copy of the load's next blocks. Return ``count``, or 0 if the load did not fit."""

    def finish_load(self, num_written: int) -> None:
        """Publish the load's first blocks, and free the others. Does nothing without a load."""


class BlockCache(Protocol):
    @property
    def description(self) -> CacheDescription: ...

    def new_prefix(self, cache_scope: str, tokens: Sequence[int], images: Sequence[ImageSpan]) -> CachedPrefix: ...

    def start_copies(self) -> None:
        """Launch all queued copies at once. Call it between two steps."""

    def wait_for_copy(self) -> float:
        """Return the device's seconds for the oldest copy, or raise if it failed. Not for the engine's thread."""

    def checkpoint_requests(self) -> None:
        """Give every running request a checkpoint near its current position. Call it between two steps."""
