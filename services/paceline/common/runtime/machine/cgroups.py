"""Finds the control groups whose limits apply to this process."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path("/")
# By cgroup version: the limit file, the usage file, and the prefix of hierarchical counters in memory.stat.
_MEMORY_NAMES = {
    1: ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
    2: ("memory.max", "memory.current", ""),
}


class Cgroup(NamedTuple):
    folder: Path  # may not exist
    version: int


class MemoryLimit(NamedTuple):
    num_bytes: int
    headroom_bytes: int  # free or reclaimable


def cgroups_of(controller: str, root: Path = ROOT) -> Iterator[Cgroup]:
    """Yield this process's group for a controller, and its ancestors. ``root`` contains proc/ and sys/."""
    for line in read_system_file(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        mount = root / "sys/fs/cgroup" / controllers
        if not os.path.isdir(mount):  # a joint mount such as cpu,cpuacct may be named in another order
            mount = root / "sys/fs/cgroup" / controller
        own = Path(path.lstrip("/"))
        # Ancestors' limits apply too, and a container may have its own group mounted at the root.
        for group in (own, *own.parents):
            yield Cgroup(mount / group, version=1 if controllers else 2)


def memory_limits(root: Path = ROOT) -> Iterator[MemoryLimit]:
    for folder, version in cgroups_of("memory", root):
        limit_file, usage_file, prefix = _MEMORY_NAMES[version]
        limit = read_system_file(folder / limit_file)
        if limit.isdecimal():
            stat = read_counters(folder / "memory.stat")
            page_cache = stat.get(f"{prefix}active_file", 0) + stat.get(f"{prefix}inactive_file", 0)
            used = max(0, int(read_system_file(folder / usage_file) or 0) - page_cache)
            yield MemoryLimit(int(limit), int(limit) - used)


def read_counters(path: Path) -> dict[str, int]:
    lines = re.findall(r"^(\w+):?[ \t]+(\d+)", read_system_file(path), re.MULTILINE)
    return {name: int(value) for name, value in lines}


def read_system_file(path: Path) -> str:
    """Return the text of a file in /proc or /sys, or nothing if this system lacks or hides it."""
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""
