"""The thread on which a draft worker loads and runs all of its models."""

import asyncio
from collections.abc import Callable
from typing import Any

from paceline.common.runtime.threads.compute import ComputeThread

LOAD_LIMIT_S = 1800.0


class EngineThread(ComputeThread):
    """vLLM may compile a learned version for minutes. A draft that waits behind it must not count as hung."""

    def __init__(self) -> None:
        super().__init__("engine")
        self._last_load: asyncio.Future[Any] | None = None

    async def load[T](self, work: Callable[[], T]) -> T:
        """Run slow work. The time limits of later jobs begin when it ends, even if this call is cancelled."""
        result = self.start(work, limit_s=LOAD_LIMIT_S)
        self._last_load = self.start(lambda: None, limit_s=LOAD_LIMIT_S)  # ``result`` would keep the model alive
        return await result

    def progress(self) -> int | None:
        """A load may wait for a disk or for other threads, and has its own limit."""
        return super().progress() if self._last_load is None or self._last_load.done() else None

    async def run[T](self, work: Callable[[], T], *, limit_s: float | None = None) -> T:
        while self._last_load is not None and not self._last_load.done():
            await asyncio.wait([self._last_load])
        return await super().run(work, limit_s=limit_s)
