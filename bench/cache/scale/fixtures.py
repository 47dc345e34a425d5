"""The full-size folder and index, which are filled on first use and shared by the cases."""

from contextlib import AsyncExitStack
from functools import cached_property
from pathlib import Path

from paceline.cache.prefixes.plan import CachePlan
from paceline.engine.kv_cache.sizes import BLOCK_BYTES

from bench.cache.scale.fill_folder import SEGMENT_RECORDS, FullFolder, fill_folder
from bench.cache.scale.fill_index import FullIndex, fill_index
from bench.cache.scale.timing import SIZE_RATIO

NODE_BYTES = 2 * 10**12
FLEET = CachePlan(token_bytes=147_456, block_tokens=16, tokens=257_700_000)  # 38 TB of Qwen3-4B


class Fixtures:
    def __init__(self, root: Path, scale: float) -> None:
        self.root = root
        self._scale = scale
        self._stack = AsyncExitStack()
        self._index: FullIndex | None = None

    def scaled(self, count: float) -> int:
        """Scale a count, and round it so that a tenth of it is whole."""
        return SIZE_RATIO * round(self._scale * count / SIZE_RATIO)

    @cached_property
    def folder(self) -> FullFolder:
        return fill_folder(self.root / "full", self.scaled(NODE_BYTES / BLOCK_BYTES / SEGMENT_RECORDS))

    async def index(self) -> FullIndex:
        if self._index is None:
            self._index = await fill_index(self._stack, self.scaled(FLEET.blocks))
        return self._index

    async def aclose(self) -> None:
        await self._stack.aclose()
