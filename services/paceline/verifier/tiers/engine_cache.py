"""What the cache tiers need of an engine's prefix cache.

Use it from the event loop. A call takes effect in the order in which it was made, whether or not it is awaited, and
keeps its records until it has ended.
"""

from asyncio import Future
from collections.abc import Sequence
from typing import NamedTuple, Protocol

from paceline.cache.prefixes.record import Record
from paceline.engine.kv_cache.block_layout import Block, BlockLayout
from paceline.verifier.tiers.chain import Chain


class Residence(NamedTuple):
    """Aligned lengths of a prefix in the engine."""

    num_resident: int  # the blocks of the groups without a reach
    num_resumable: int  # with a checkpoint too
    num_in_use: int = 0  # by running requests, so that they take no further room


class BlockRecords(NamedTuple):
    block: Block
    records: Sequence[Record | None]  # by part; None only for an optional one


class Copied(NamedTuple):
    num_blocks: int
    seconds: float  # without waiting for steps


class LoadTarget(Protocol):
    @property
    def chain(self) -> Chain: ...

    async def look_up(self, *, after_loads: bool = False) -> Residence:
        """With ``after_loads`` it is sure to see those that have finished, but may wait for a step."""

    def begin_load(self, blocks: Sequence[Block]) -> None:
        """Allocate these, and keep the resident prefix from being evicted. If they do not fit, nothing is written."""

    def write(self, blocks: Sequence[BlockRecords]) -> Future[Copied]:
        """Copy in the load's next blocks."""

    def finish_load(self) -> Future[int]:
        """Publish the blocks up to any write that failed, and free the others. Return how many were published."""


class EnginePrefix(LoadTarget, Protocol):
    """One session's blocks. They can be read for as long as the engine caches them."""

    def read(self, blocks: Sequence[BlockRecords]) -> Future[Copied]:
        """Fill records, up to the first block that the engine lacks. An optional one may stay empty."""

    async def checkpoints(self, limits: Sequence[int]) -> Sequence[int]:
        """Return the last position with a checkpoint within each limit, or 0."""

    def other_layouts(self) -> Sequence[LoadTarget]:
        """Return the same prefix in layouts that other verifiers may have stored, and that this engine can load."""


class EngineCache(Protocol):
    @property
    def layout(self) -> BlockLayout: ...

    @property
    def reports_checkpoints(self) -> bool:
        """Whether the executor passes new checkpoints to the connector as steps make them."""

    def new_prefix(self, chain: Chain) -> EnginePrefix: ...

    async def checkpoint_requests(self) -> None:
        """Give every running request a checkpoint near its current position."""
