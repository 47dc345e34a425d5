"""Reloads files when they change. Their owner keeps the last valid value, and decides how to start without one."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Sequence

from paceline.common.types.errors import InvalidRequest

Refuse = Callable[[InvalidRequest], Awaitable[None]]


class Reloader[T]:
    """Watches the files that ``read`` parses. It serves one caller at a time.

    Args:
        read: may block, and raises InvalidRequest if the files are invalid.
    """

    def __init__(self, paths: Sequence[str], read: Callable[[], T]) -> None:
        self._paths = paths
        self._read = read
        # Taken before each read, so that an edit during it causes another.
        self._signatures: dict[str, tuple[int, ...]] = {}
        self._must_retry = False

    def load(self) -> T:
        """Read the files now. Blocks, and raises InvalidRequest."""
        self._signatures = {path: file_signature(path) for path in self._paths}
        return self._read()

    def depend_on(self, path: str) -> None:
        """Also watch ``path`` until the next load. ``read`` calls this before it opens a file that another names."""
        self._signatures[path] = file_signature(path)

    def is_stale(self) -> bool:
        """Return whether the files were never read, or have changed since. Blocks."""
        return not self._signatures or any(file_signature(path) != seen for path, seen in self._signatures.items())

    async def check(self, apply: Callable[[T], Awaitable[None]], refuse: Refuse) -> None:
        """Apply the files if they have changed.

        An invalid file may be partly written, so it is refused only if the next check finds it unchanged and invalid.
        """
        changed = await asyncio.to_thread(self.is_stale)
        if not (changed or self._must_retry):
            return
        self._must_retry = False
        try:
            value = await asyncio.to_thread(self.load)
        except InvalidRequest as error:
            if changed:
                self._must_retry = True
            else:
                await refuse(error)
        else:
            await apply(value)

    async def watch(self, apply: Callable[[T], Awaitable[None]], refuse: Refuse, interval_s: float) -> None:
        """Check the files until cancelled."""
        while True:
            await self.check(apply, refuse)
            await asyncio.sleep(interval_s)


def file_signature(path: str) -> tuple[int, ...]:
    """Return a value that changes with a file's content, mode or owner; empty if the file is missing."""
    try:
        stat = os.stat(path)
    except OSError:
        return ()
    return stat.st_ino, stat.st_ctime_ns, stat.st_size
