"""Tells processes that are slow from those that are frozen or deadlocked, by their use of the CPU."""

from collections.abc import Iterable
from contextlib import suppress

import psutil

MIN_CPU_S = 0.015  # between two samples; more than the one clock tick that idle background threads may be charged
_STOPPED = frozenset({psutil.STATUS_STOPPED, psutil.STATUS_TRACING_STOP})


class Activity:
    """Samples processes that work together, about once a second."""

    def __init__(self) -> None:
        self._cpu_s: dict[int, float] = {}  # by pid, at the last sample

    def is_working(self, processes: Iterable[psutil.Process]) -> bool:
        """Whether any of them is new, has computed since the last sample or waits for a CPU, and none is stopped.

        The others may spin while they wait for a stopped one.
        """
        previous, self._cpu_s = self._cpu_s, {}
        states = set()
        for process in processes:
            with suppress(psutil.Error), process.oneshot():  # it has ended
                states.add(process.status())
                self._cpu_s[process.pid] = sum(process.cpu_times()[:4])  # with the children that it has reaped
        has_computed = any(pid not in previous or used - previous[pid] > MIN_CPU_S for pid, used in self._cpu_s.items())
        return (has_computed or psutil.STATUS_RUNNING in states) and not states & _STOPPED
