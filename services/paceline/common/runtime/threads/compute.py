"""The single thread that loads and runs an engine.

All engine computation, including loading, must stay on one thread. libgomp, which runs torch's parallel regions, counts
the threads of every team it has created. Once they outnumber the CPUs, waiting threads sleep at each barrier instead of
spinning, and a step has hundreds of barriers. One small torch operation on the event loop thread is enough to double
the time of every later step.

Spin time matters when processes share CPUs: libgomp spins for milliseconds by default, while the thread it waits for
has no CPU. See ``limit_openmp_spinning``.
"""

import asyncio
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from paceline.common.runtime.threads.failure_isolation import panics_as_errors
from paceline.common.types.errors import Unavailable

# Barrier waits are short when every thread has a CPU, so a low count costs nothing. With two engines on two CPUs,
# a step measured the expected 2x of its solo time, against 7x with libgomp's default.
_SPIN_COUNT = 200
_COMM_CHARS = 15  # Linux limit on thread names


def limit_openmp_spinning(count: int = _SPIN_COUNT) -> None:
    """Shorten OpenMP spin-waits, unless the user has configured them. Call before loading torch.

    A program's own ``count`` replaces the default, which importing its package may have set.
    """
    default = str(_SPIN_COUNT)
    if "OMP_WAIT_POLICY" not in os.environ and os.environ.get("GOMP_SPINCOUNT", default) == default:
        os.environ["GOMP_SPINCOUNT"] = str(count)


class ComputeThread:
    """Runs jobs in order on one dedicated thread."""

    def __init__(self, name: str) -> None:
        self._executor = ThreadPoolExecutor(1, thread_name_prefix=name, initializer=partial(_name_thread, name))
        self._cpu_clock: int | None = None  # the thread's, if the system has one
        self._num_running = 0  # jobs; ``run_queued`` nests them
        self._queued: deque[Callable[[], None]] = deque()
        self._is_closed = False

    async def run[T](self, work: Callable[[], T], *, limit_s: float | None = None) -> T:
        """Run ``work`` and return its result. See ``start``."""
        return await self.start(work, limit_s=limit_s)

    def start[T](self, work: Callable[[], T], *, limit_s: float | None = None) -> asyncio.Future[T]:
        """Queue ``work`` and return a future for its result. Raises Unavailable after ``close``.

        The future fails with TimeoutError after ``limit_s``. Neither a timeout nor cancellation interrupts the work.
        The event loop is notified with one callback; ``run_in_executor`` plus ``wait`` takes three iterations per step.
        """
        future = self.submit(work, asyncio.get_running_loop())
        return future if limit_s is None else with_time_limit(future, limit_s)

    def submit[T](self, work: Callable[[], T], loop: asyncio.AbstractEventLoop) -> asyncio.Future[T]:
        """Like ``start``, from any thread."""
        future: asyncio.Future[T] = loop.create_future()

        def job() -> None:
            try:
                with panics_as_errors():
                    settle = partial(future.set_result, work())
            except BaseException as error:  # noqa: BLE001  # passed to the awaiting caller
                settle = partial(future.set_exception, error)
            with suppress(RuntimeError):  # the loop is closed, so nothing is waiting
                loop.call_soon_threadsafe(_settle, future, settle)

        self._queued.append(job)
        try:
            self._executor.submit(self._run_next)
        except RuntimeError as error:  # closed
            self._queued.clear()
            raise Unavailable("this process is about to end") from error
        return future

    def run_queued(self) -> None:
        """From within a long job, run those that are waiting now. Raises Unavailable after ``close``, to end it."""
        if self._is_closed:
            raise Unavailable("this process is about to end")
        for _ in range(len(self._queued)):
            self._run_next()

    def progress(self) -> int | None:
        """Return the thread's CPU time in nanoseconds while it has a job, or else None. See ``Watchdog``."""
        if not (self._num_running or self._queued) or self._cpu_clock is None or self._is_closed:
            return None
        return time.clock_gettime_ns(self._cpu_clock)

    def close(self) -> None:
        """Cancel queued jobs without waiting for the running one."""
        self._is_closed = True
        self._executor.shutdown(wait=False, cancel_futures=True)

    def _run_next(self) -> None:
        try:
            job = self._queued.popleft()
        except IndexError:  # ``run_queued`` has taken it
            return
        if self._cpu_clock is None and hasattr(time, "pthread_getcpuclockid"):
            self._cpu_clock = time.pthread_getcpuclockid(threading.get_ident())
        self._num_running += 1
        try:
            job()
        finally:
            self._num_running -= 1


def with_time_limit[T](future: asyncio.Future[T], limit_s: float) -> asyncio.Future[T]:
    timer = future.get_loop().call_later(limit_s, _settle, future, partial(_time_out, future, limit_s))
    future.add_done_callback(lambda _: timer.cancel())
    return future


def _settle(future: asyncio.Future[Any], settle: Callable[[], None]) -> None:
    if not future.done():  # it may have timed out or been cancelled
        settle()


def _time_out(future: asyncio.Future[Any], limit_s: float) -> None:
    future.set_exception(TimeoutError(f"not done within {limit_s:g} s"))


def _name_thread(name: str) -> None:
    """Set the OS-level thread name, which Python does not. OpenMP threads inherit it."""
    with suppress(OSError):  # no /proc
        Path(f"/proc/self/task/{threading.get_native_id()}/comm").write_text(name[:_COMM_CHARS])
