"""Per-thread CPU time and context switches of processes, read from Linux's ``/proc``."""

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psutil
from paceline.local.cluster import LocalCluster

PROC = Path("/proc")
_NS_PER_MS = 1e6
_NUM_BUSIEST_THREADS = 4
_MAX_WAIT_RATIO = 0.1  # time spent waiting for a CPU, as a fraction of CPU time


class CpuTime(NamedTuple):
    """Scheduler counters of one or more threads, either cumulative or between two readings."""

    cpu_ms: float = 0.0
    waited_ms: float = 0.0  # runnable, but waiting for a CPU
    voluntary: float = 0.0  # context switches because the thread blocked
    involuntary: float = 0.0  # context switches because the thread was preempted

    @property
    def is_disturbed(self) -> bool:
        return self.waited_ms > _MAX_WAIT_RATIO * self.cpu_ms

    def __sub__(self, other: CpuTime) -> CpuTime:
        return CpuTime(*(a - b for a, b in zip(self, other, strict=True)))

    def __truediv__(self, count: float) -> CpuTime:
        return CpuTime(*(value / count for value in self))


def total(parts: Iterable[CpuTime]) -> CpuTime:
    columns = zip(*parts, strict=True)
    return CpuTime(*map(sum, columns))


@dataclass(frozen=True, slots=True)
class Usage:
    """The counters of a group of processes."""

    threads: Mapping[int, tuple[str, CpuTime]]  # thread id -> name, which need not be unique, and counters

    def __sub__(self, earlier: Usage) -> Usage:
        """Return the usage since ``earlier``, without the threads that have exited in between."""
        absent = ("", CpuTime())
        spent = {tid: (name, now - earlier.threads.get(tid, absent)[1]) for tid, (name, now) in self.threads.items()}
        return Usage(spent)

    def __add__(self, other: Usage) -> Usage:
        """Add the usage of the same processes over another period."""
        absent = ("", CpuTime())
        threads = {**self.threads, **other.threads}
        summed = {tid: total(part.threads.get(tid, absent)[1] for part in (self, other)) for tid in threads}
        return Usage({tid: (threads[tid][0], spent) for tid, spent in summed.items()})

    @property
    def spent(self) -> CpuTime:
        """The total over all threads."""
        return total(spent for _, spent in self.threads.values())

    def describe(self, count: float) -> str:
        """Format the total and the busiest threads' CPU time, divided by ``count`` (such as a number of steps)."""
        mean = self.spent / count
        busiest = sorted(self.threads.values(), key=lambda thread: -thread[1].cpu_ms)[:_NUM_BUSIEST_THREADS]
        shown = ", ".join(f"{name} {spent.cpu_ms / count:.2f}" for name, spent in busiest)
        return (
            f"{mean.cpu_ms:6.2f} ms of CPU ({shown}), {mean.waited_ms:.2f} ms waiting for a CPU, "
            f"{mean.voluntary:.1f} voluntary and {mean.involuntary:.1f} involuntary context switches"
        )


def usage(pids: Iterable[int], proc: Path = PROC) -> Usage:
    """Read the cumulative usage of processes. Processes and threads that have exited are left out.

    Raises FileNotFoundError if there is no ``/proc``.
    """
    if not (proc / "self").exists():
        raise FileNotFoundError(f"{proc}: expected Linux's /proc file system, which reports CPU time per thread")
    threads: dict[int, tuple[str, CpuTime]] = {}
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            for folder in (proc / str(pid) / "task").iterdir():
                with suppress(FileNotFoundError, ProcessLookupError):
                    threads[int(folder.name)] = (folder / "comm").read_text().strip(), _read_counters(folder)
    return Usage(threads)


def _read_counters(folder: Path) -> CpuTime:
    cpu_ns, waited_ns, _ = map(int, (folder / "schedstat").read_text().split())
    status = dict(line.split(":", 1) for line in (folder / "status").read_text().splitlines())
    switches = (int(status[f"{kind}_ctxt_switches"]) for kind in ("voluntary", "nonvoluntary"))
    return CpuTime(cpu_ns / _NS_PER_MS, waited_ns / _NS_PER_MS, *switches)


def processes(cluster: LocalCluster) -> dict[str, tuple[int, ...]]:
    """Group a cluster's process ids by name. Ray is separate from the router replicas; ``client`` is this process."""
    groups: dict[str, tuple[int, ...]] = {}
    for name, info in cluster.processes.items():
        if info.pid is None:
            continue
        if info.service != "router":
            groups[name] = (info.pid,)
            continue
        tree = {info.pid, *(child.pid for child in psutil.Process(info.pid).children(recursive=True))}
        groups["router"] = info.replicas
        groups["router's Ray"] = tuple(sorted(tree - set(info.replicas)))
    return {**groups, "client": (os.getpid(),)}


def usages(pids: Mapping[str, Iterable[int]]) -> dict[str, Usage]:
    """Read the cumulative usage of each named group of processes."""
    return {name: usage(group) for name, group in pids.items()}
