"""Detects a stalled engine: one that has work, but neither finishes a step nor uses the processor.

A slow step is not a stall, however long it takes.
"""

import asyncio
from collections.abc import Callable

import psutil

from paceline.common.runtime.machine.activity import Activity
from paceline.common.types.errors import Unavailable

STALL_TIMEOUT_S = 15.0
NUM_CHECKS = 15  # per timeout; counting them keeps a pause of this process from looking like a stalled engine

Progress = Callable[[], int | None]  # changes while the engine works, and is None while it has nothing to do


class Watchdog:
    """A worker's background task. The work of child processes, such as vLLM's or a compiler's, counts as progress."""

    def __init__(self, name: str, progress: Progress, timeout_s: float = STALL_TIMEOUT_S) -> None:
        self._name = name
        self._progress = progress
        self._timeout_s = timeout_s
        self._num_stalled_checks = 0

    @property
    def is_stalled(self) -> bool:
        return self._num_stalled_checks > 0

    async def run(self) -> None:
        """Run until cancelled. Raises Unavailable once the engine has been stalled for the timeout."""
        children = Activity()
        progress = None
        while self._num_stalled_checks < NUM_CHECKS:
            await asyncio.sleep(self._timeout_s / NUM_CHECKS)
            previous, progress = progress, self._progress()
            is_stalled = (
                progress is not None
                and progress == previous
                and not await asyncio.to_thread(lambda: children.is_working(psutil.Process().children(recursive=True)))
            )
            self._num_stalled_checks = self._num_stalled_checks + 1 if is_stalled else 0
        raise Unavailable(f"{self._name} is frozen or deadlocked: it has done no work for {self._timeout_s:g} s")

    def close(self) -> None:
        pass
