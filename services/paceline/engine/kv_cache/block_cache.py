"""The interface through which the cache tiers reach the prefix cache of an engine that owns its KV cache.

Blocks are addressed by their tokens and never by a request, so they can be copied for as long as the engine caches
them, and a loaded block is an ordinary prefix cache hit.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol


class CachedPrefix(Protocol):
    """The full blocks of one tenant's token sequence, by index.

    ``extend`` and ``count_resident`` may be called while a step runs. The other methods run between two steps.
    """

    def extend(self, tokens: Sequence[int]) -> None:
        """Append committed tokens."""

    def count_resident(self) -> int:
        """Count the leading blocks that the engine has or is computing. A running step may evict them."""

    def read(self, indices: Sequence[int]) -> list[Sequence[memoryview]]:
        """Copy out these blocks, up to the first that the engine lacks. A block may come in several parts."""

    def begin_load(self, start: int, end: int) -> bool:
        """Allocate blocks [start, end). Return False if they do not fit, or if an earlier block is not resident."""

    def write(self, payloads: Sequence[memoryview]) -> None:
        """Copy in the load's next blocks."""

    def finish_load(self) -> None:
        """Publish the blocks that were written and free the others. Does nothing without a load."""


class BlockCache(Protocol):
    unsupported: str  # why this engine's KV cache cannot be copied; if set, nothing else may be used
    block_tokens: int
    block_bytes: int
    layout_digest: bytes  # identifies the byte layout of a block, and becomes part of its cache key

    def new_prefix(self, cache_scope: str, tokens: Sequence[int]) -> CachedPrefix: ...
