"""How much host memory this process can still use, within its cgroup's limits."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from pathlib import Path

_ROOT = Path("/")
# Mount point, limit file, usage file, and the prefix of hierarchical counters in memory.stat.
_V1 = "sys/fs/cgroup/memory", "memory.limit_in_bytes", "memory.usage_in_bytes", "total_"
_V2 = "sys/fs/cgroup", "memory.max", "memory.current", ""


def available_bytes(root: Path = _ROOT) -> int:
    """Free and reclaimable memory. ``root`` contains proc/ and sys/."""
    host_kib = _counters(root / "proc/meminfo").get("MemAvailable")
    host = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") if host_kib is None else host_kib * 1024
    # The kernel counts memory-mapped weights as reclaimable unless they are locked, but every step reads them.
    status = _counters(root / "proc/self/status")
    mapped = max(0, status.get("RssFile", 0) - status.get("VmLck", 0)) * 1024
    return max(0, min([host, *_cgroup_headrooms(root)]) - mapped)


def _cgroup_headrooms(root: Path) -> Iterator[int]:
    for line in _read(root / "proc/self/cgroup").splitlines():
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        mount, limit_file, usage_file, prefix = _V1 if controllers else _V2
        own = Path(path.lstrip("/"))
        # Ancestors' limits apply too, and a container may have its own group mounted at the root.
        for group in (own, *own.parents):
            folder = root / mount / group
            limit = _read(folder / limit_file)
            if limit.isdecimal():
                stat = _counters(folder / "memory.stat")
                page_cache = stat.get(f"{prefix}active_file", 0) + stat.get(f"{prefix}inactive_file", 0)
                yield int(limit) - max(0, int(_read(folder / usage_file) or 0) - page_cache)


def _counters(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value in re.findall(r"^(\w+):?[ \t]+(\d+)", _read(path), re.MULTILINE)}


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except OSError:
        return ""
