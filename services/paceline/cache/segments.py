"""Records on disk: folders of segments (``cache.folder``) as a tier.

All work on files is done by threads: one a folder that writes and looks for what others wrote, a few that read. What
waits for them is bounded in bytes and time. Where reading or writing fails, it rests before it is tried again; a disk
that is full is still read.
"""

from __future__ import annotations

import asyncio
import logging
import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from paceline.cache.blocks import Buffer, Record, record_nbytes
from paceline.cache.folder import Folder
from paceline.cache.pool import PAGE_BYTES
from paceline.cache.store import Index, RecordLocation
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.types.workers import CacheTier

log = logging.getLogger(__name__)

READERS = 4  # a folder; a fast disk wants to be asked for several records at once
READING_BYTES = 2 << 30  # a folder; of records asked for and not read yet
REST_S = 10.0
LOOK_S = 10.0

T = TypeVar("T")


@dataclass(slots=True)
class SegmentCounts:
    """What became of records since the store was made."""

    hits: int = 0
    misses: int = 0
    kept: int = 0
    refused: int = 0  # too much waited, no folder was fit for work, or the record is larger than a segment
    late: int = 0  # reads and writes given up at the limit
    failed: int = 0  # reads and writes a disk failed at


class Segments:
    """A ``Store`` of records in one or several folders.

    Args:
        folders: new records are spread over them by their budgets.
        index: where records of processes lie that share a folder. Without one they are found when somebody looks, which
            happens every LOOK_S while the store is used.
        limit_s: how long a call waits for disks, at most.
        waiting_bytes: of records that wait to be written, at most, in each folder.
        clock: monotonic seconds.
    """

    def __init__(
        self,
        folders: Sequence[Folder],
        *,
        index: Index | None = None,
        limit_s: float = 5.0,
        waiting_bytes: int = 64 << 20,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.counts = SegmentCounts()
        self._disks = [_Disk(folder, waiting_bytes) for folder in folders]
        self._index, self._limit_s, self._clock = index, limit_s, clock
        self._complain = RateLimitedLogger(log)
        self._look_at = clock()
        self._looking: asyncio.Task[None] | None = None

    async def match_prefix(self, keys: Sequence[bytes]) -> int:
        """See Store."""
        self._look_if_due()
        count = next((i for i, key in enumerate(keys) if self._known(key) is None), len(keys))
        if self._index is not None and count < len(keys):
            hints = await self._index.find(keys[count:])
            for key, hint in zip(keys[count:], hints, strict=True):
                if self._known(key) is None and self._disk_of(hint) is None:
                    break
                count += 1
        return count

    async def fetch(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        """See Store."""
        self._look_if_due()
        found = await self._read({key: self._known(key) for key in keys})
        missing = [key for key in keys if key not in found]
        if self._index is not None and missing:
            hints = dict(zip(missing, await self._index.find(missing), strict=True))
            found |= await self._read(hints)
            if stale := [key for key, hint in hints.items() if self._disk_of(hint) is not None and key not in found]:
                await self._index.forget(stale)
        out = [found.get(key) for key in keys]
        self.counts.misses += out.count(None)
        self.counts.hits += len(out) - out.count(None)
        return out

    async def keep(self, key: bytes, record: Record, parent: bytes | None) -> bool:
        """See Store. Parents come before their children, which is all that a folder has to know of them.

        A record that is late may change while it is written: whoever reads it finds it damaged.
        """
        self._look_if_due()
        if self._known(key) is not None:
            return True
        size = record_nbytes(record)
        disk = min((disk for disk in self._disks if self._works(disk.writer)), key=_Disk.share, default=None)
        job = disk and disk.writer.start(size, partial(_told, disk.folder, partial(disk.folder.append, key, record)))
        if not disk or not job:
            self.counts.refused += 1
            return False
        await self._wait([job])
        outcome = self._outcome(disk.writer, job)
        if outcome is None:
            return False
        kept, news = outcome
        if kept:
            disk.given += size
            self.counts.kept += 1
        else:
            self.counts.refused += 1
            self._complain("cache: %s has too small a budget for records of %d bytes", disk.folder.path, size)
        await self._tell(news)
        return kept

    async def drop(self, keys: Sequence[bytes]) -> None:
        """See Store."""
        places = {key: self._known(key) for key in keys}
        jobs = [self._drop(key, place) for key, place in places.items() if place is not None]
        await self._wait([job for job in jobs if job is not None])
        if self._index is not None:
            await self._index.forget(keys)

    async def look(self) -> None:
        """Find what others wrote. After a start that is everything: what was found so far is served meanwhile."""
        self._look_at = self._clock() + LOOK_S
        for disk in self._disks:
            more = True
            while more and self._works(disk.writer):
                job = disk.writer.start(0, partial(_told, disk.folder, disk.folder.look))
                if job is None:
                    break
                await self._wait([job])
                more, news = self._outcome(disk.writer, job) or (False, {})
                await self._tell(news)

    def state(self) -> CacheTier:
        """See Store."""
        if self._looking is None:
            self._look_if_due()
        place = ", ".join(str(disk.folder.path) for disk in self._disks)
        troubles = (threads.trouble for disk in self._disks for threads in (disk.writer, disk.readers))
        return CacheTier("folder", place, next(filter(None, troubles), ""))

    async def close(self) -> None:
        """See Store."""
        if self._looking is not None:
            self._looking.cancel()
            await asyncio.wait([self._looking])
        jobs = [disk.writer.start(0, disk.folder.close) for disk in self._disks]
        await self._wait([job for job in jobs if job is not None])
        for disk in self._disks:
            disk.writer.close()
            disk.readers.close()

    def _works(self, threads: _Threads) -> bool:
        return self._clock() >= threads.rest_until

    def _known(self, key: bytes) -> RecordLocation | None:
        """Where a record lies, as far as this process knows."""
        packed = (disk.folder.places.get(key) for disk in self._disks if self._works(disk.readers))
        return next((RecordLocation.unpack(place) for place in packed if place is not None), None)

    def _disk_of(self, place: RecordLocation | None) -> _Disk | None:
        """Who can read there; None if it is somebody else's folder."""
        working = (disk for disk in self._disks if self._works(disk.readers))
        return next((disk for disk in working if place is not None and disk.folder.id == place.folder), None)

    async def _read(self, places: Mapping[bytes, RecordLocation | None]) -> dict[bytes, Buffer]:
        """The records that are where they should be."""
        jobs: dict[bytes, tuple[_Disk, RecordLocation, asyncio.Future[Buffer | None]]] = {}
        for key, place in places.items():
            disk = self._disk_of(place)
            if disk is not None and place is not None:
                job = disk.readers.start(place.length, partial(disk.folder.read, key, place))
                if job is not None:
                    jobs[key] = disk, place, job
        await self._wait([job for _, _, job in jobs.values()])
        found: dict[bytes, Buffer] = {}
        for key, (disk, place, job) in jobs.items():
            record = self._outcome(disk.readers, job)
            if record is not None:
                found[key] = record
            elif not job.cancelled():  # gone, or where the disk is broken
                self._drop(key, place)
        return found

    def _drop(self, key: bytes, place: RecordLocation) -> asyncio.Future[None] | None:
        """Have a record forgotten."""
        disk = next(disk for disk in self._disks if disk.folder.id == place.folder)
        job = disk.writer.start(PAGE_BYTES, partial(disk.folder.drop, key, place))
        if job is not None:
            job.add_done_callback(partial(self._outcome, disk.writer))
        return job

    async def _wait(self, jobs: Sequence[asyncio.Future[T]]) -> None:
        """Until all are done, or cancelled at the limit."""
        try:
            if jobs:
                await asyncio.wait(jobs, timeout=self._limit_s)
        finally:
            for job in jobs:
                job.cancel()

    def _outcome(self, threads: _Threads, job: asyncio.Future[T]) -> T | None:
        """What a job came to; None, and a line in the log, if it came to nothing."""
        if job.cancelled():
            self.counts.late += 1
            self._rest(threads, f"not done within {self._limit_s:g} s")
            return None
        error = job.exception()
        if error is None:
            threads.trouble = ""
            return job.result()
        self.counts.failed += 1
        self._rest(threads, error)
        return None

    def _rest(self, threads: _Threads, why: object) -> None:
        threads.rest_until, threads.trouble = self._clock() + REST_S, str(why)
        self._complain("cache: %s rests for %g s: %s", threads.name, REST_S, why)

    def _look_if_due(self) -> None:
        if self._clock() >= self._look_at and (self._looking is None or self._looking.done()):
            self._looking = asyncio.create_task(self.look())

    async def _tell(self, news: Mapping[bytes, RecordLocation | None]) -> None:
        """Have the index know what changed."""
        if self._index is None:
            return
        if places := {key: place for key, place in news.items() if place is not None}:
            await self._index.note(places)
        if gone := [key for key, place in news.items() if place is None]:
            await self._index.forget(gone)


class _Threads:
    """Threads that work on files. What they haven't done yet is bounded.

    Args:
        name: what they do, for people.
        limit_bytes: of what waits to be read or written, at most; one job may always.
    """

    def __init__(self, name: str, count: int, limit_bytes: int) -> None:
        self.name = name
        self.rest_until = -math.inf  # in seconds of the store's clock
        self.trouble = ""  # why they rested last, if nothing was done since
        self._executor = ThreadPoolExecutor(count, thread_name_prefix="segments")
        self._limit_bytes, self._waiting_bytes = limit_bytes, 0
        self._lock = threading.Lock()

    def start(self, size: int, work: Callable[[], T]) -> asyncio.Future[T] | None:
        """Begin work on so many bytes, as soon as a thread is free; None if too much waits, or it is closed."""
        with self._lock:
            if self._waiting_bytes and size and self._waiting_bytes + size > self._limit_bytes:
                return None
            self._waiting_bytes += size
        try:
            job = self._executor.submit(work)
        except RuntimeError:  # closed
            return None
        job.add_done_callback(partial(self._done, size))
        return asyncio.wrap_future(job)

    def close(self) -> None:
        """Begin nothing more."""
        self._executor.shutdown(wait=False, cancel_futures=True)

    def _done(self, size: int, _: Future[T]) -> None:
        with self._lock:
            self._waiting_bytes -= size


class _Disk:
    """A folder and the threads that work on it."""

    def __init__(self, folder: Folder, waiting_bytes: int) -> None:
        self.folder = folder
        self.writer = _Threads(f"writing to {folder.path}", 1, waiting_bytes)
        self.readers = _Threads(f"reading from {folder.path}", READERS, READING_BYTES)
        self.given = 0  # bytes since the start

    def share(self) -> float:
        """Of its budget, what it was given."""
        return self.given / self.folder.budget_bytes


def _told(folder: Folder, work: Callable[[], bool]) -> tuple[bool, dict[bytes, RecordLocation | None]]:
    """What it returns, and what others should know."""
    return work(), folder.news()
