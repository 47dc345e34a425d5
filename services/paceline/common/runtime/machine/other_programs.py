"""Measures how much of this process's CPUs other programs use."""

import time
from contextlib import suppress

import psutil

from paceline.common.runtime.machine.resources import available_cpus


class OtherPrograms:
    """Measures from its creation on. Other programs include a hypervisor's, but not this process's descendants."""

    def __init__(self) -> None:
        self._started_s = time.monotonic()
        self._free_s = _free_cpu_seconds()

    def free_cpus(self) -> float:
        """Return the mean number of CPUs that they have left."""
        return (_free_cpu_seconds() - self._free_s) / (time.monotonic() - self._started_s)


def _free_cpu_seconds() -> float:
    cpus, process = available_cpus(), psutil.Process()
    by_cpu = enumerate(psutil.cpu_times(percpu=True))
    seconds = sum(times.idle + getattr(times, "iowait", 0.0) for cpu, times in by_cpu if cpu in cpus)
    for own in (process, *process.children(recursive=True)):
        with suppress(psutil.Error):  # it has ended
            seconds += sum(own.cpu_times()[:4])  # with the children that it has reaped
    return float(seconds)
