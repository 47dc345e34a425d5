"""A temporary folder that is removed, together with the processes that use it, however its owner ends."""

import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
from contextlib import ExitStack, suppress
from pathlib import Path

from paceline.common.runtime.machine.folders import marked_in_use
from paceline.common.runtime.programs import reaper

_PREFIX = "pl-"
_STAMP = ".paceline-scratch"  # created once the folder is locked
_MAX_PARENT_CHARS = 29  # Ray's Unix socket paths add up to 78 characters, and the limit is 107


class Scratch:
    """On ``close``, or if this process dies, a detached reaper cleans up.

    A killed container takes the reaper with it, so the next instance removes the folder.
    """

    def __init__(self) -> None:
        parent = tempfile.gettempdir() if len(tempfile.gettempdir()) <= _MAX_PARENT_CHARS else "/tmp"  # noqa: S108
        _remove_abandoned(Path(parent))
        self.folder = tempfile.mkdtemp(prefix=_PREFIX, dir=parent)
        self._lock = ExitStack()
        self._lock.enter_context(marked_in_use(Path(self.folder)))
        Path(self.folder, _STAMP).touch()
        command = [sys.executable, "-I", "-S", reaper.__file__, self.folder]
        self._reaper = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)  # noqa: S603
        self._reaper.wait()  # returns once the reaper has detached

    def adopt_group(self, leader_pid: int) -> None:
        """Also end this process group. Its leader is expected to exit by itself, and gets a few seconds for that."""
        assert self._reaper.stdin is not None
        self._reaper.stdin.write(b"%d\n" % leader_pid)

    def close(self) -> None:
        """Blocks until the reaper has finished, which takes a bounded time."""
        assert self._reaper.stdin is not None
        assert self._reaper.stdout is not None
        self._reaper.stdin.close()
        with self._lock, self._reaper.stdout as stdout:
            stdout.read()


def _remove_abandoned(parent: Path) -> None:
    """Remove this user's folders whose owner no longer holds its lock."""
    for folder in parent.glob(f"{_PREFIX}*"):
        with suppress(OSError), ExitStack() as stack:  # it is in use, or not ours
            descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
            stack.callback(os.close, descriptor)
            if os.fstat(descriptor).st_uid == os.geteuid() and (folder / _STAMP).exists():
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(folder)
