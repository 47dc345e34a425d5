"""What processes cost: CPU time and context switches, thread by thread, read from Linux's ``/proc``."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import psutil
from paceline.local.cluster import LocalCluster

PROC = Path("/proc")
_NANOS = 1e6  # per millisecond
_SHOWN = 4  # threads of a process


class CpuTime(NamedTuple):
    """By one thread or several, since they began or between two readings."""

    cpu_ms: float = 0.0
    waited_ms: float = 0.0  # able to run, while others had the CPUs
    voluntary: float = 0.0  # switches because there was nothing to do
    involuntary: float = 0.0  # switches because somebody else's turn came

    def __sub__(self, other: CpuTime) -> CpuTime:
        return CpuTime(*(a - b for a, b in zip(self, other, strict=True)))

    def over(self, count: float) -> CpuTime:
        """One of ``count`` equal shares."""
        return CpuTime(*(value / count for value in self))


def total(parts: Iterable[CpuTime]) -> CpuTime:
    """The sum."""
    columns = zip(*parts, strict=True)
    return CpuTime(*map(sum, columns))


@dataclass(frozen=True, slots=True)
class Usage:
    """Of some processes. By thread, whose name need not be its own."""

    threads: Mapping[int, tuple[str, CpuTime]]

    def __sub__(self, earlier: Usage) -> Usage:
        """What was spent since; threads that have ended since are not in it."""
        nothing = ("", CpuTime())
        spent = {tid: (name, now - earlier.threads.get(tid, nothing)[1]) for tid, (name, now) in self.threads.items()}
        return Usage(spent)

    def __add__(self, other: Usage) -> Usage:
        """Both together, of the same processes at different times."""
        nothing = ("", CpuTime())
        found = {**self.threads, **other.threads}
        summed = {tid: total(each.threads.get(tid, nothing)[1] for each in (self, other)) for tid in found}
        return Usage({tid: (found[tid][0], spent) for tid, spent in summed.items()})

    @property
    def spent(self) -> CpuTime:
        """By all threads."""
        return total(spent for _, spent in self.threads.values())

    def line(self, count: float) -> str:
        """One of ``count`` equal shares, for people: in all, and the threads that had most of the CPU."""
        cpu, waited, voluntary, involuntary = self.spent.over(count)
        busiest = sorted(self.threads.values(), key=lambda thread: -thread[1].cpu_ms)[:_SHOWN]
        shown = ", ".join(f"{name} {spent.cpu_ms / count:.2f}" for name, spent in busiest)
        return (
            f"{cpu:6.2f} ms of CPU ({shown}), {waited:.2f} ms waiting for one, "
            f"switches {voluntary:.1f} voluntary, {involuntary:.1f} not"
        )


def usage(pids: Iterable[int], proc: Path = PROC) -> Usage:
    """Of processes until now. Processes and threads that are gone have none.

    Raises FileNotFoundError where there is no ``/proc``.
    """
    if not (proc / "self").exists():
        raise FileNotFoundError(f"{proc}: expected Linux's, which tells what threads cost")
    threads: dict[int, tuple[str, CpuTime]] = {}
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            for folder in (proc / str(pid) / "task").iterdir():
                with suppress(FileNotFoundError, ProcessLookupError):
                    threads[int(folder.name)] = (folder / "comm").read_text().strip(), _spent(folder)
    return Usage(threads)


def _spent(folder: Path) -> CpuTime:
    cpu, waited, _ = map(int, (folder / "schedstat").read_text().split())
    lines = dict(line.split(":", 1) for line in (folder / "status").read_text().splitlines())
    switches = (int(lines[f"{kind}_ctxt_switches"]) for kind in ("voluntary", "nonvoluntary"))
    return CpuTime(cpu / _NANOS, waited / _NANOS, *switches)


def processes(cluster: LocalCluster) -> dict[str, tuple[int, ...]]:
    """Ids of a cluster's processes, this one as ``client`` among them: Ray's are apart from a router's replicas."""
    found: dict[str, tuple[int, ...]] = {}
    for name, info in cluster.processes.items():
        if info.pid is None:
            continue
        if info.service != "router":
            found[name] = (info.pid,)
            continue
        everybody = {info.pid, *(child.pid for child in psutil.Process(info.pid).children(recursive=True))}
        found["router"] = info.replicas
        found["router's Ray"] = tuple(sorted(everybody - set(info.replicas)))
    return {**found, "client": (os.getpid(),)}


def usages(pids: Mapping[str, Iterable[int]]) -> dict[str, Usage]:
    """Of each of several groups of processes, by its name."""
    return {name: usage(each) for name, each in pids.items()}
