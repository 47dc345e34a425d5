"""The plugin behind ``pytest --cpu-time``, which lists the CPU time of each test file, including child processes.

``getrusage`` misses clusters that are still running, and Ray's workers, which nobody reaps. An inherited Linux
performance counter includes both. A shared cluster's time goes to whichever test is running in the same pytest process.
"""

import ctypes
import os
import platform
import struct
import time
from collections import Counter

import pytest

_PERF_EVENT_OPEN = {"x86_64": 298, "aarch64": 241}
_TYPE_SOFTWARE = 1
_TASK_CLOCK = 1
_INHERIT = 1 << 1
_EXCLUDE_KERNEL = 1 << 5  # required without privileges; the task clock counts system time regardless
_CLOSE_ON_EXEC = 1 << 3
_ATTRIBUTES = struct.Struct("IIQ24xQ16x")  # type, size, config and flags of perf_event_attr


def _open_task_clock() -> int:
    """Return a descriptor that counts the nanoseconds of this thread and of all its future descendants."""
    attributes = _ATTRIBUTES.pack(_TYPE_SOFTWARE, _ATTRIBUTES.size, _TASK_CLOCK, _INHERIT | _EXCLUDE_KERNEL)
    this_thread = 0
    any_cpu = no_group = -1
    syscall = ctypes.CDLL(None, use_errno=True).syscall
    clock = syscall(_PERF_EVENT_OPEN[platform.machine()], attributes, this_thread, any_cpu, no_group, _CLOSE_ON_EXEC)
    if clock < 0:
        raise pytest.UsageError(
            f"--cpu-time could not open a performance counter: {os.strerror(ctypes.get_errno())}. "
            "It needs kernel.perf_event_paranoid <= 2 and, in a container, CAP_PERFMON."
        )
    return clock


class CpuTime:
    """Measures in the process that runs the tests, and sends the times to xdist's controller in the test reports."""

    def __init__(self) -> None:
        self._clock = _open_task_clock()
        self._last_s = -time.process_time()  # the first lap includes the start of pytest
        self._unreported = Counter()
        self._totals = Counter()

    def _lap_s(self) -> float:
        [nanoseconds] = struct.unpack("Q", os.read(self._clock, 8))
        lap_s = nanoseconds / 1e9 - self._last_s
        self._last_s += lap_s
        return lap_s

    def pytest_collection_finish(self) -> None:
        self._unreported["collection"] += self._lap_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self):
        report = yield
        self._unreported[report.fspath] += self._lap_s()
        report.cpu_seconds = dict(self._unreported)
        self._unreported.clear()
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._totals.update(getattr(report, "cpu_seconds", {}))  # the report of a crashed worker has none

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section(f"{self._totals.total():.0f} s of CPU time")
        for name, seconds in self._totals.most_common():
            terminalreporter.line(f"{seconds:7.1f} s  {name}")
