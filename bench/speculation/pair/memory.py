"""Peak resident memory of processes, as Linux records it."""

import re
from contextlib import suppress
from pathlib import Path

import psutil
from paceline.local.cluster import LocalCluster


def peak_mb(pid: int) -> float:
    """Return the peak resident set size. Raises OSError if the process has ended."""
    match = re.search(r"VmHWM:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    if match is None:
        raise ProcessLookupError(pid)
    return int(match[1]) * 1024 / 1e6


def cluster_peaks(cluster: LocalCluster) -> str:
    """Format the peak memory of every descendant process: the services, the cache server and Ray."""
    names = {info.pid: name for name, info in cluster.processes.items()}
    names |= {pid: "router replica" for info in cluster.processes.values() for pid in info.replicas}
    peaks = []
    for process in psutil.Process().children(recursive=True):
        with suppress(OSError, psutil.NoSuchProcess):
            peaks.append((peak_mb(process.pid), names.get(process.pid) or process.name()))
    return ", ".join(f"{name} {peak:.0f}" for peak, name in sorted(peaks, reverse=True))
