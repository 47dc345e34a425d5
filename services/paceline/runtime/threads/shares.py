"""Divides a resource between tenants: ``Shares`` for an amount, such as memory, and ``FairExecutor`` for threads."""

import threading
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

from paceline.runtime.threads.failure_isolation import panics_as_errors
from paceline.types.errors import Overloaded, Unavailable

RETRY_AFTER_S = 1.0


class Shares:
    """Counts what each tenant holds of a resource that cannot be taken back.

    Any tenant may use what is free, so a lone one gets the whole capacity. Once that is used up, a tenant still gets an
    equal share of it, as in the admission queue. The total never exceeds twice the capacity.
    """

    def __init__(self, capacity: int) -> None:
        self._capacity = capacity
        self._held: Counter[str] = Counter()
        self._total = 0

    def take(self, tenant: str, amount: int = 1) -> bool:
        """Take ``amount`` if the tenant may, and return whether it did."""
        num_tenants = len(self._held) + (tenant not in self._held)
        within_share = self._held[tenant] + amount <= max(1, self._capacity // num_tenants)
        if self._total + amount > self._capacity * (2 if within_share else 1):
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


class FairExecutor:
    """A thread pool in which tenants take turns. It is thread-safe.

    A running job cannot be interrupted, so there is one thread more than a tenant may use: one tenant's slow jobs never
    make another wait.

    Args:
        name: the kind of work, for errors and thread names.
        max_jobs: the capacity for queued and running jobs, which is divided by ``Shares``.
    """

    def __init__(self, name: str, *, max_jobs: int, threads_per_tenant: int = 1) -> None:
        self._name = name
        self._threads_per_tenant = threads_per_tenant
        self._max_threads = threads_per_tenant + 1
        self._threads = ThreadPoolExecutor(self._max_threads, thread_name_prefix=name)
        self._lock = threading.RLock()  # cancelling a future runs its callbacks
        self._shares = Shares(max_jobs)
        self._queues: dict[str, dict[Future[Any], Callable[[], Any]]] = {}  # by tenant, in the order of their turns
        self._running: list[str] = []  # the tenant of each running job
        self._closed = False

    def submit[T](self, tenant: str, work: Callable[[], T]) -> Future[T]:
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
            self._queues.setdefault(tenant, {})[future] = work
            future.add_done_callback(partial(self._forget, tenant))
            self._start_jobs()
        return future

    def close(self) -> None:
        """Fail the queued jobs with Unavailable, without waiting for the running ones."""
        with self._lock:
            self._closed = True
            for future in [future for queue in self._queues.values() for future in queue]:
                if future.set_running_or_notify_cancel():
                    future.set_exception(self._closed_error())
            self._queues.clear()
        self._threads.shutdown(wait=False)

    def _closed_error(self) -> Unavailable:
        return Unavailable(f"no {self._name} jobs are run because the server is shutting down")

    def _start_jobs(self) -> None:
        while self._queues and len(self._running) < self._max_threads:
            tenant = min(self._queues, key=self._running.count)
            if self._running.count(tenant) == self._threads_per_tenant:
                return
            future, work = next(iter(self._queues[tenant].items()))
            self._dequeue(tenant, future)
            if future.set_running_or_notify_cancel():
                self._running.append(tenant)
                self._threads.submit(self._run, tenant, future, work)

    def _run[T](self, tenant: str, future: Future[T], work: Callable[[], T]) -> None:
        try:
            with panics_as_errors():
                future.set_result(work())
        except BaseException as error:  # noqa: BLE001  # passed to the caller
            future.set_exception(error)
        with self._lock:
            self._running.remove(tenant)
            if tenant in self._queues:
                self._queues[tenant] = self._queues.pop(tenant)  # its next turn is the last
            self._start_jobs()

    def _forget(self, tenant: str, future: Future[Any]) -> None:
        with self._lock:
            self._shares.release(tenant)
            self._dequeue(tenant, future)

    def _dequeue(self, tenant: str, future: Future[Any]) -> None:
        queue = self._queues.get(tenant, {})
        queue.pop(future, None)
        if not queue:
            self._queues.pop(tenant, None)
