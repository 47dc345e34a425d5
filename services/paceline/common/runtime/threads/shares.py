"""Divides a resource between tenants.

``Shares`` is for an amount, such as memory, ``FairExecutor`` for threads, and ``FairSemaphore`` for coroutines.
"""

import asyncio
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from paceline.common.runtime.threads.failure_isolation import panics_as_errors
from paceline.common.types.errors import Overloaded, Unavailable

RETRY_AFTER_S = 1.0


class Shares:
    """Counts what each tenant holds of a resource that cannot be taken back.

    Any tenant may use what is free, so a lone one gets the whole capacity. Once that is used up, a tenant still gets an
    equal share of it, as in the admission queue. That comes from a ``reserve``, which by default is as large
    as the capacity.
    """

    def __init__(self, capacity: int, reserve: int | None = None) -> None:
        self._capacity = capacity
        self._reserve = capacity if reserve is None else reserve
        self._held: Counter[str] = Counter()
        self._total = 0

    def take(self, tenant: str, amount: int = 1) -> bool:
        """Take ``amount`` if the tenant may, and return whether it did."""
        num_tenants = len(self._held) + (tenant not in self._held)
        within_share = self._held[tenant] + amount <= max(1, self._capacity // num_tenants)
        if self._total + amount > self._capacity + (self._reserve if within_share else 0):
            return False
        self._add(tenant, amount)
        return True

    def release(self, tenant: str, amount: int = 1) -> None:
        self._add(tenant, -amount)

    def _add(self, tenant: str, amount: int) -> None:
        self._total += amount
        self._held[tenant] += amount
        if not self._held[tenant]:
            del self._held[tenant]


class _Turns[Job]:
    """Decides which jobs start: next is the tenant with the fewest running, and among those the longest waiting.

    The weights of the running jobs stay within ``max_weight``, unless there is only one.
    """

    def __init__(self, max_running: int, per_tenant: int, max_weight: int = 0) -> None:
        self._max_running = max_running
        self._per_tenant = per_tenant
        self._max_weight = max_weight
        self._queues: dict[str, dict[Job, int]] = {}  # weights, by tenant in the order of their turns
        self._running: list[str] = []  # the tenant of each running job
        self._weights: dict[Job, int] = {}  # of the running jobs

    def add(self, tenant: str, job: Job, weight: int = 0) -> None:
        self._queues.setdefault(tenant, {})[job] = weight

    def start(self) -> Iterator[Job]:
        """Yield the jobs that may start now."""
        while len(self._running) < self._max_running and (found := self._next()):
            tenant, job = found
            self._weights[job] = self._queues[tenant][job]
            self._running.append(tenant)
            self.drop(tenant, job)
            yield job

    def drop(self, tenant: str, job: Job) -> None:
        """Forget a job if it is still queued."""
        queue = self._queues.get(tenant, {})
        queue.pop(job, None)
        if not queue:
            self._queues.pop(tenant, None)

    def finish(self, tenant: str, job: Job) -> None:
        """Forget a job, whether it has started or not."""
        self.drop(tenant, job)
        if self._weights.pop(job, None) is not None:
            self._running.remove(tenant)
            if tenant in self._queues:
                self._queues[tenant] = self._queues.pop(tenant)  # its next turn is the last

    def _next(self) -> tuple[str, Job] | None:
        held = sum(self._weights.values())
        is_reserved = False  # for a heavy job, which lighter ones would otherwise keep waiting forever
        for tenant in sorted(self._queues, key=self._running.count):
            if self._running.count(tenant) == self._per_tenant:
                break
            job, weight = next(iter(self._queues[tenant].items()))
            if not (weight and held) or (not is_reserved and held + weight <= self._max_weight):
                return tenant, job
            is_reserved = True
        return None


class FairSemaphore:
    """A semaphore at which tenants take turns. One holds at most ``per_tenant`` permits. It belongs to one loop."""

    def __init__(self, permits: int = 1, *, per_tenant: int | None = None) -> None:
        self._turns = _Turns[asyncio.Event](permits, per_tenant or permits)

    @asynccontextmanager
    async def turn(self, tenant: str) -> AsyncIterator[None]:
        granted = asyncio.Event()
        self._turns.add(tenant, granted)
        try:
            self._grant()
            await granted.wait()
            yield
        finally:
            self._turns.finish(tenant, granted)
            self._grant()

    def _grant(self) -> None:
        for granted in self._turns.start():
            granted.set()


class FairExecutor:
    """A thread pool in which tenants take turns. It is thread-safe.

    A running job cannot be interrupted, so there is one thread more than a tenant may use: one tenant's slow jobs never
    make another wait.

    Args:
        name: the kind of work, for errors and thread names.
        max_jobs: the capacity for queued and running jobs, which is divided by ``Shares``.
        max_weight: the limit on the running jobs' weights, which stand for their memory.
    """

    def __init__(self, name: str, *, max_jobs: int, threads_per_tenant: int = 1, max_weight: int = 0) -> None:
        self._name = name
        self._threads = ThreadPoolExecutor(threads_per_tenant + 1, thread_name_prefix=name)
        self._lock = threading.RLock()  # cancelling a future runs its callbacks
        self._shares = Shares(max_jobs)
        self._turns = _Turns[Future[Any]](threads_per_tenant + 1, threads_per_tenant, max_weight)
        self._queued: dict[Future[Any], tuple[str, Callable[[], Any]]] = {}  # each one's tenant and work
        self._closed = False

    def submit[T](self, tenant: str, work: Callable[[], T], weight: int = 0) -> Future[T]:
        """Queue ``work``. Cancelling the future drops it unless it has started.

        Raises:
            Overloaded: the tenant has used its share of the queue.
            Unavailable: the executor is closed.
        """
        future: Future[T] = Future()
        with self._lock:
            if self._closed:
                raise self._closed_error()
            if not self._shares.take(tenant):
                raise Overloaded(f"too many {self._name} jobs are pending", retry_after_s=RETRY_AFTER_S)
            self._queued[future] = tenant, work
            self._turns.add(tenant, future, weight)
            future.add_done_callback(partial(self._forget, tenant))
            self._start_jobs()
        return future

    def close(self) -> None:
        """Fail the queued jobs with Unavailable, without waiting for the running ones."""
        with self._lock:
            self._closed = True
            for future in list(self._queued):
                if future.set_running_or_notify_cancel():
                    future.set_exception(self._closed_error())
        self._threads.shutdown(wait=False)

    def _closed_error(self) -> Unavailable:
        return Unavailable(f"no {self._name} jobs are run because the server is shutting down")

    def _start_jobs(self) -> None:
        for future in () if self._closed else self._turns.start():
            tenant, work = self._queued.pop(future)
            if future.set_running_or_notify_cancel():
                self._threads.submit(self._run, tenant, future, work)
            else:
                self._turns.finish(tenant, future)

    def _run[T](self, tenant: str, future: Future[T], work: Callable[[], T]) -> None:
        try:
            with panics_as_errors():
                future.set_result(work())
        except BaseException as error:  # noqa: BLE001  # passed to the caller
            future.set_exception(error)
        with self._lock:
            self._turns.finish(tenant, future)
            self._start_jobs()

    def _forget(self, tenant: str, future: Future[Any]) -> None:
        with self._lock:
            self._shares.release(tenant)
            if self._queued.pop(future, None):
                self._turns.drop(tenant, future)
                self._start_jobs()  # it may have been waiting for room, ahead of lighter jobs
