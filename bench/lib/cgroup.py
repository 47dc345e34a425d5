"""Enforces a memory limit on some processes, as a container does."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

_MEMORY_CONTROLLER = Path("/sys/fs/cgroup/memory")


class MemoryGroup(NamedTuple):
    folder: Path

    def add(self, pid: int) -> None:
        """The limit covers the process's later allocations and children."""
        (self.folder / "cgroup.procs").write_text(str(pid))

    def pids(self) -> set[int]:
        return set(map(int, (self.folder / "cgroup.procs").read_text().split()))

    def num_killed(self) -> int:
        return int((self.folder / "memory.oom_control").read_text().split("oom_kill ")[1].split()[0])


@contextmanager
def memory_group(limit_bytes: int) -> Iterator[MemoryGroup | None]:
    """Yield a new cgroup within this process's own, or None without permission or version 1's memory controller."""
    folder = None
    with suppress(OSError, IndexError):
        own = Path("/proc/self/cgroup").read_text().split(":memory:/")[1].splitlines()[0]
        (created := _MEMORY_CONTROLLER / own / f"paceline-{os.getpid()}").mkdir()
        folder = created
    if folder is None:
        yield None
        return
    try:
        for name, value in (("limit_in_bytes", limit_bytes), ("swappiness", 0)):
            (folder / f"memory.{name}").write_text(str(value))
        yield MemoryGroup(folder)
    finally:
        folder.rmdir()
