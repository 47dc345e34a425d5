"""Runs Python code whose time grows with a request's size in a thread, so that the event loop keeps serving others.

The thread still needs the GIL, and one C call never gives it up. Work that has long calls belongs in ``text.pool``.
The executor is global because the resource that it divides, the GIL, is.
"""

import asyncio
import sys
import threading
from collections.abc import Callable
from functools import partial

from paceline.common.runtime.threads.shares import FairExecutor

MAX_JOBS = 4096  # a request has one at a time
INLINE_BYTES = 16 << 10  # a message of this size is parsed in about a millisecond
SWITCH_INTERVAL_S = 1e-4


class _FastSwitching:
    """Shortens the interpreter's switch interval while any job runs.

    The event loop releases the GIL at every system call, dozens of times per round, and by default waits 5 ms each time
    to get it back from a busy thread.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._num_running = 0
        self._default_s = sys.getswitchinterval()

    def run[T](self, work: Callable[[], T]) -> T:
        self._count(1)
        try:
            return work()
        finally:
            self._count(-1)

    def _count(self, change: int) -> None:
        with self._lock:
            self._num_running += change
            sys.setswitchinterval(SWITCH_INTERVAL_S if self._num_running else self._default_s)


_executor = FairExecutor("request processing", max_jobs=MAX_JOBS)
_switching = _FastSwitching()


async def offload[T](tenant: str, work: Callable[[], T], *, num_bytes: int | None = None) -> T:
    """Run ``work`` in the tenant's turn, or inline if it handles few ``num_bytes``. Raises Overloaded."""
    if num_bytes is not None and num_bytes <= INLINE_BYTES:
        return work()
    return await asyncio.wrap_future(_executor.submit(tenant, partial(_switching.run, work)))
