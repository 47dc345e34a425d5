"""How much host memory this process can still use, within its cgroup's limits."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

from paceline.runtime.machine.cgroups import ROOT, cgroups_of, read_system_file

# By cgroup version: the limit file, the usage file, and the prefix of hierarchical counters in memory.stat.
_NAMES = {
    1: ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
    2: ("memory.max", "memory.current", ""),
}


def available_bytes(root: Path = ROOT) -> int:
    """Free and reclaimable memory. ``root`` contains proc/ and sys/."""
    host_kib = _counters(root / "proc/meminfo").get("MemAvailable")
    host = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") if host_kib is None else host_kib * 1024
    # The kernel counts memory-mapped weights as reclaimable unless they are locked, but every step reads them.
    status = _counters(root / "proc/self/status")
    mapped = max(0, status.get("RssFile", 0) - status.get("VmLck", 0)) * 1024
    return max(0, min([host, *_cgroup_headrooms(root)]) - mapped)


def _cgroup_headrooms(root: Path) -> Iterator[int]:
    for folder, version in cgroups_of("memory", root):
        limit_file, usage_file, prefix = _NAMES[version]
        limit = read_system_file(folder / limit_file)
        if limit.isdecimal():
            stat = _counters(folder / "memory.stat")
            page_cache = stat.get(f"{prefix}active_file", 0) + stat.get(f"{prefix}inactive_file", 0)
            yield int(limit) - max(0, int(read_system_file(folder / usage_file) or 0) - page_cache)


def _counters(path: Path) -> dict[str, int]:
    lines = re.findall(r"^(\w+):?[ \t]+(\d+)", read_system_file(path), re.MULTILINE)
    return {name: int(value) for name, value in lines}
