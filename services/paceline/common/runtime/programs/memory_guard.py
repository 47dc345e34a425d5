"""Reports a memory limit that is too low, just before the kernel would kill the process without a word."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from paceline.common.runtime.machine.cgroups import ROOT, memory_limits, read_counters
from paceline.common.runtime.programs.command import EXIT_USAGE, Progress, exit_now

MARGIN_BYTES = 32 << 20
_MAX_BYTES_PER_S = 8 << 30  # that a process can take; the checks get more frequent as the limit comes closer
_MAX_INTERVAL_S = 0.5


@contextmanager
def exit_before_oom(progress: Progress, root: Path = ROOT, end: Callable[[int], object] = exit_now) -> Iterator[None]:
    """Guard a worker's start-up, whose peak no estimate covers: libraries, compilers and a first load's checks."""
    done = threading.Event()

    def watch() -> None:
        while limit := min(memory_limits(root), key=lambda limit: limit.headroom_bytes, default=None):
            if limit.headroom_bytes < MARGIN_BYTES:
                used_mib, limit_mib = (limit.num_bytes - limit.headroom_bytes) >> 20, limit.num_bytes >> 20
                progress(
                    f"memory: starting has already taken {used_mib} MiB of the limit of {limit_mib} MiB, and needs "
                    "more; raise the limit, or use a smaller model"
                )
                end(EXIT_USAGE)
                return
            if done.wait(min(limit.headroom_bytes / _MAX_BYTES_PER_S, _MAX_INTERVAL_S)):
                return

    if not read_counters(root / "proc/meminfo").get("SwapTotal"):  # with swap, reaching the limit may be harmless
        threading.Thread(target=watch, name="memory-guard", daemon=True).start()
    try:
        yield
    finally:
        done.set()
