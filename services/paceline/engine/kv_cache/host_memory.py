"""How much host memory this process can still use, within its cgroup's limits."""

import os
from pathlib import Path

from paceline.common.runtime.machine.cgroups import ROOT, memory_limits, read_counters


def available_bytes(root: Path = ROOT) -> int:
    """Free and reclaimable memory. ``root`` contains proc/ and sys/."""
    host_kib = read_counters(root / "proc/meminfo").get("MemAvailable")
    host = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") if host_kib is None else host_kib * 1024
    # The kernel counts memory-mapped weights as reclaimable unless they are locked, but every step reads them.
    status = read_counters(root / "proc/self/status")
    mapped = max(0, status.get("RssFile", 0) - status.get("VmLck", 0)) * 1024
    return max(0, min([host, *(limit.headroom_bytes for limit in memory_limits(root))]) - mapped)
