"""CPU time and memory of whole processes. ``bench.lib.usage`` breaks CPU time down by thread."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil


def total_cpu_s(processes: Iterable[psutil.Process]) -> float:
    """Return the CPU time of processes and their reaped children. A process that has exited counts as 0."""
    total_s = 0.0
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            total_s += sum(process.cpu_times()[:4])
    return total_s


@dataclass(frozen=True, slots=True)
class Memory:
    """The current and the peak resident set, in MB of a million bytes."""

    resident: float = 0.0
    peak: float = 0.0


def process_memory(process: psutil.Process) -> Memory:
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    fields = dict(line.split(":", 1) for line in lines)
    return Memory(*(int(fields[name].split()[0]) * 1024 / 1e6 for name in ("VmRSS", "VmHWM")))
