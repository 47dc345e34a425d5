"""The disk tier of the prefix cache: an asynchronous ``Store`` over one or more segment folders.

All file I/O runs in threads: each folder has one that writes and scans, and a few that read. Their queues are bounded
in bytes and time. After a failure, reads and writes back off separately, so a full disk still serves reads.
"""

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice, starmap

from paceline.cache.prefixes.record import PAGE_BYTES, Record
from paceline.cache.prefixes.segment_folder import SegmentFolder
from paceline.cache.prefixes.store import Index, RecordLocation
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.workers import CacheTier

log = logging.getLogger(__name__)

NUM_READ_THREADS = 16  # per folder, started on demand; a fast disk needs several reads in flight
MAX_QUEUED_READ_BYTES = 2 << 30  # per folder
BACKOFF_S = 10.0
SCAN_INTERVAL_S = 10.0
MAX_INDEX_BATCH = 256  # entries per call, which occupies the event loop and has one time budget

_IndexUpdates = Mapping[bytes, RecordLocation | None]


@dataclass(slots=True)
class DiskCounts:
    hits: int = 0
    misses: int = 0
    stored: int = 0
    rejected: int = 0  # the queue was full, every folder was backing off, or the record exceeds a segment
    timed_out: int = 0  # reads and writes
    failed: int = 0  # reads and writes


class DiskStore:
    """A ``Store`` that spreads new records over its folders in proportion to their budgets.

    Args:
        index: Shares record locations between processes that use the same folder. Without one, their records appear
            after the next scan, which runs every SCAN_INTERVAL_S while the store is in use.
        timeout_s: The longest that a call waits for the disks.
        max_queued_write_bytes: Limit per folder.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self,
        folders: Sequence[SegmentFolder],
        *,
        index: Index | None = None,
        timeout_s: float = 5.0,
        max_queued_write_bytes: int = 64 << 20,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.counts = DiskCounts()
        self._disks = [_Disk(folder, max_queued_write_bytes) for folder in folders]
        self._index = index
        self._timeout_s = timeout_s
        self._clock = clock
        self._warn = RateLimitedLogger(log)
        self._next_scan_at = clock()
        self._scan_task: asyncio.Task[None] | None = None

    async def contains(self, keys: Sequence[bytes]) -> list[bool]:
        self._scan_if_due()
        missing = [key for key in keys if self._local_location(key) is None]
        if self._index is not None and missing:
            hints = zip(missing, await self._index.find(missing), strict=True)
            missing = [key for key, hint in hints if not (self._local_location(key) or self._readable_disk(hint))]
        absent = set(missing)
        return [key not in absent for key in keys]

    async def fetch(self, records: Sequence[Record]) -> list[bool]:
        self._scan_if_due()
        locations = {record.key: self._local_location(record.key) for record in records}
        hints: dict[bytes, RecordLocation | None] = {}
        if self._index is not None and (missing := [key for key, location in locations.items() if location is None]):
            hints = dict(zip(missing, await self._index.find(missing), strict=True))
        locations |= hints
        reads: dict[_Disk, list[tuple[Record, RecordLocation]]] = {}
        for record in records:
            if (location := locations[record.key]) and (disk := self._readable_disk(location)):
                reads.setdefault(disk, []).append((record, location))
        found: set[bytes] = set().union(*await asyncio.gather(*starmap(self._read, reads.items())))
        stale = [key for key, hint in hints.items() if self._readable_disk(hint) and key not in found]
        if self._index is not None and stale:
            await self._index.retract(stale)
        self.counts.hits += len(found)
        self.counts.misses += len(records) - len(found)
        return [record.key in found for record in records]

    async def put(self, records: Sequence[Record]) -> list[bool]:
        self._scan_if_due()
        new = [record for record in records if self._local_location(record.key) is None]
        rejected = {record.key for record in new} - await self._append(new) if new else set()
        return [record.key not in rejected for record in records]

    async def delete(self, keys: Sequence[bytes]) -> None:
        locations = {key: self._local_location(key) for key in keys}
        jobs = [self._submit_drop(key, location) for key, location in locations.items() if location is not None]
        await self._wait([job for job in jobs if job is not None])
        if self._index is not None:
            await self._index.retract(keys)

    async def scan(self) -> None:
        """Index the records of other processes and earlier runs. Records are served as soon as they are found."""
        self._next_scan_at = self._clock() + SCAN_INTERVAL_S
        await asyncio.gather(*map(self._scan_disk, self._disks))

    def state(self) -> CacheTier:
        if self._scan_task is None or any(disk.folder.shortage for disk in self._disks):
            self._scan_if_due()
        paths = ", ".join(str(disk.folder.path) for disk in self._disks)
        errors = (pool.last_error for disk in self._disks for pool in (disk.writer, disk.readers))
        limits = (disk.folder.shortage for disk in self._disks)
        return CacheTier("folder", paths, next(filter(None, chain(errors, limits)), ""))

    async def close(self) -> None:
        if self._scan_task is not None:
            self._scan_task.cancel()
            await asyncio.wait([self._scan_task])
        jobs = [disk.writer.submit(0, disk.folder.close) for disk in self._disks]
        await self._wait([job for job in jobs if job is not None])
        for disk in self._disks:
            disk.writer.close()
            disk.readers.close()

    def _available(self, pool: _IOPool) -> bool:
        return self._clock() >= pool.retry_at

    def _local_location(self, key: bytes) -> RecordLocation | None:
        """Look up a key without the shared index."""
        for disk in self._disks:
            if self._available(disk.readers) and (location := disk.folder.locations.find(key)) is not None:
                return location
        return None

    def _readable_disk(self, location: RecordLocation | None) -> _Disk | None:
        """Return None if the location is in another machine's folder, or its reads are backing off."""
        available = (disk for disk in self._disks if self._available(disk.readers))
        return next((disk for disk in available if location is not None and disk.folder.id == location.folder), None)

    async def _read(self, disk: _Disk, reads: Sequence[tuple[Record, RecordLocation]]) -> set[bytes]:
        """Return the keys of the records that were found."""
        found: set[bytes] = set()
        lost: list[tuple[bytes, RecordLocation]] = []

        def read_all() -> None:
            for record, location in reads:
                lost.append((record.key, location))  # it stays there if that part of the disk is unreadable
                if disk.folder.read_into(record, location):
                    found.add(lost.pop()[0])

        job = disk.readers.submit(sum(location.length for _, location in reads), read_all)
        if job is None:
            return set()
        await self._wait([job])
        self._result(disk.readers, job)
        if job.cancelled():
            return set()
        for key, location in lost:
            self._submit_drop(key, location)
        return found

    async def _append(self, records: Sequence[Record]) -> set[bytes]:
        """Write records to one folder, and return the keys of those that it took."""
        stored: set[bytes] = set()
        num_bytes = sum(len(record.data) for record in records)
        disk = min((disk for disk in self._disks if self._available(disk.writer)), key=_Disk.load, default=None)

        def append_all(folder: SegmentFolder) -> bool:
            stored.update(record.key for record in records if folder.append(record))
            return len(stored) == len(records)

        job = disk and disk.submit_update(num_bytes, partial(append_all, disk.folder))
        if not disk or not job:
            self.counts.rejected += len(records)
            return set()
        await self._wait([job])
        if (result := self._result(disk.writer, job)) is None:
            return set()
        took_all, updates = result
        disk.written_bytes += num_bytes
        self.counts.stored += len(stored)
        self.counts.rejected += len(records) - len(stored)
        if not took_all:
            largest = max(len(record.data) for record in records)
            self._warn("cache: the budget of %s is too small for records of %d bytes", disk.folder.path, largest)
        await self._publish(updates)
        return stored

    def _submit_drop(self, key: bytes, location: RecordLocation) -> asyncio.Future[None] | None:
        disk = next(disk for disk in self._disks if disk.folder.id == location.folder)
        job = disk.writer.submit(PAGE_BYTES, partial(disk.folder.drop, key, location))
        if job is not None:
            job.add_done_callback(partial(self._result, disk.writer))
        return job

    async def _wait[T](self, jobs: Sequence[asyncio.Future[T]]) -> None:
        """Wait for the jobs, and cancel those that exceed the timeout."""
        try:
            if jobs:
                await asyncio.wait(jobs, timeout=self._timeout_s)
        finally:
            for job in jobs:
                job.cancel()

    def _result[T](self, pool: _IOPool, job: asyncio.Future[T]) -> T | None:
        """Return a finished job's result. If it failed or timed out, back off and return None."""
        if job.cancelled():
            self.counts.timed_out += 1
            pool.last_error = f"timed out after {self._timeout_s:g} s"
        elif (error := job.exception()) is not None:
            self.counts.failed += 1
            pool.last_error = str(error)
        else:
            pool.last_error = ""
            return job.result()
        pool.retry_at = self._clock() + BACKOFF_S
        self._warn("cache: %s is paused for %g s: %s", pool.activity, BACKOFF_S, pool.last_error)
        return None

    def _scan_if_due(self) -> None:
        if self._clock() >= self._next_scan_at and (self._scan_task is None or self._scan_task.done()):
            self._scan_task = asyncio.create_task(self.scan())

    async def _scan_disk(self, disk: _Disk) -> None:
        has_more = True
        while has_more:
            job = disk.submit_update(0, disk.folder.scan) if self._available(disk.writer) else None
            if job is None:
                return
            await self._wait([job])
            if (result := self._result(disk.writer, job)) is None:
                return
            has_more, updates = result
            await self._publish(updates)
        if not disk.recovered:
            disk.recovered = True
            log.info("cache: recovered %d records from %s", len(disk.folder.locations), disk.folder.path)

    async def _publish(self, updates: _IndexUpdates) -> None:
        if self._index is None:
            return
        remaining = iter(updates.items())
        while batch := list(islice(remaining, MAX_INDEX_BATCH)):
            if added := {key: location for key, location in batch if location is not None}:
                await self._index.publish(added)
            if removed := [key for key, location in batch if location is None]:
                await self._index.retract(removed)


class _IOPool:
    """A thread pool whose queue is bounded in bytes. An empty queue accepts a job of any size."""

    def __init__(self, activity: str, num_threads: int, max_queued_bytes: int) -> None:
        self.activity = activity  # for log messages
        self.retry_at = -math.inf  # on the store's clock
        self.last_error = ""  # cleared by the next success
        self._executor = ThreadPoolExecutor(num_threads, thread_name_prefix="segments")
        self._max_queued_bytes = max_queued_bytes
        self._queued_bytes = 0
        self._lock = threading.Lock()

    def submit[T](self, num_bytes: int, work: Callable[[], T]) -> asyncio.Future[T] | None:
        """Return None if the queue is full or the pool is closed."""
        with self._lock:
            if self._queued_bytes and num_bytes and self._queued_bytes + num_bytes > self._max_queued_bytes:
                return None
            self._queued_bytes += num_bytes
        # A cancelled job stays queued while the disk hangs, and must not keep its records' memory.
        pending = [work]
        try:
            job = self._executor.submit(lambda: pending[0]())  # noqa: PLW0108 - looks it up only when it runs
        except RuntimeError:  # closed
            return None
        job.add_done_callback(partial(self._on_done, num_bytes, pending))
        return asyncio.wrap_future(job)

    def close(self) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)

    def _on_done[T](self, num_bytes: int, pending: list[Callable[[], T]], _: Future[T]) -> None:
        pending.clear()
        with self._lock:
            self._queued_bytes -= num_bytes


class _Disk:
    def __init__(self, folder: SegmentFolder, max_queued_write_bytes: int) -> None:
        self.folder = folder
        self.writer = _IOPool(f"writing to {folder.path}", 1, max_queued_write_bytes)
        self.readers = _IOPool(f"reading from {folder.path}", NUM_READ_THREADS, MAX_QUEUED_READ_BYTES)
        self.written_bytes = 0
        self.recovered = False  # whether a scan has run to its end

    def load(self) -> float:
        return self.written_bytes / self.folder.budget_bytes

    def submit_update(
        self, num_bytes: int, work: Callable[[], bool]
    ) -> asyncio.Future[tuple[bool, _IndexUpdates]] | None:
        """Run ``work`` in the writer thread, and collect the resulting index updates there too."""
        return self.writer.submit(num_bytes, lambda: (work(), self.folder.take_index_updates()))
