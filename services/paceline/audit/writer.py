"""Write the audit log off the event loop, but before the recorded tokens are sent to the client.

    append ─▶ pending ─▶ writer thread: hash chain, write(2) ─▶ callers waiting in ``written`` continue
    every fsync_s ─▶ maintenance thread: fsync, then anchor; compress full files, delete expired ones

All pending records go into one write, so a batch of rounds costs one system call. Written records survive a router
crash, and synced ones a machine crash. A failed write is truncated and retried, so the chain has no torn line. Routers
may share a folder: each writes its own files and locks the one it has open.
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import secrets
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path

import zstandard

from paceline.audit.chain import (
    ANCHOR,
    ANCHOR_HEADER,
    COMPRESSED,
    FORMAT_VERSION,
    LOG,
    ChainHead,
    anchor_folder,
    list_log_files,
)
from paceline.audit.records import Record
from paceline.config.router import AuditConfig
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.types.errors import InvalidRequest
from paceline.types.format_version import FORMAT_VERSION_KEY

log = logging.getLogger(__name__)

MAX_PENDING = 32_768  # records
RETRY_S = 0.2
CLEANUP_INTERVAL_S = 60.0
CLOSE_S = 5.0
DAY_S = 86_400.0

Write = Callable[[int, bytes, int], int]  # The signature of os.pwrite.


def prepare(config: AuditConfig) -> None:
    """Create the log and anchor folders. Raises InvalidRequest if they are not writable."""
    for name, path in (
        ("folder", Path(config.folder)),
        ("anchors", anchor_folder(Path(config.folder), config.anchors)),
    ):
        with suppress(OSError):
            path.mkdir(0o750, parents=True, exist_ok=True)
        if not (path.is_dir() and os.access(path, os.W_OK)):
            raise InvalidRequest(f"audit.{name}", expected="a writable folder", got=str(path))


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o640)


class _File:
    """An open log file. One thread appends to it and another syncs it."""

    def __init__(self, folder: Path, anchors: Path) -> None:
        name = f"{datetime.now(UTC):%Y%m%dT%H%M%S%f}-{secrets.token_hex(4)}"
        self.head = self._anchored = ChainHead(name.encode())
        self.size = 0
        self.opened_at = time.monotonic()
        self._anchor = anchors / f"{name}{ANCHOR}"
        self._file = _open_private(f"{folder}/{name}{LOG}", os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        fcntl.flock(self._file, fcntl.LOCK_EX)
        with suppress(OSError):  # A persistent failure is reported by sync.
            self._anchor.touch(0o640)

    def append(self, records: Sequence[Record], write: Write) -> None:
        data, head = self.head.extended(records)
        try:
            done = 0
            while done < len(data):
                done += write(self._file, data[done:], self.size + done)
        except OSError:
            os.ftruncate(self._file, self.size)
            raise
        self.head, self.size = head, self.size + len(data)

    def sync(self, *, seal: bool = False) -> None:
        head = self.head
        if seal or head != self._anchored:
            os.fsync(self._file)
            with open(self._anchor, "ab", buffering=0, opener=_open_private) as anchor:
                anchor.write((b"" if anchor.tell() else ANCHOR_HEADER) + head.anchor(sealed=seal))
                os.fsync(anchor)
            self._anchored = head
        if seal:
            os.close(self._file)


class AuditWriter:
    """One router's audit log, bound to the event loop that creates it. Raises the errors of ``prepare``.

    Args:
        header: the first record of every file.
    """

    def __init__(self, config: AuditConfig, header: Record, write: Write = os.pwrite) -> None:
        prepare(config)
        self.appended = self.done = self.dropped = 0  # Cumulative record counts.
        self._config = config
        self._header = {FORMAT_VERSION_KEY: FORMAT_VERSION, **header}
        self._write = write
        self._folder = Path(config.folder)
        self._warn = RateLimitedLogger(log)
        self._anchors = anchor_folder(self._folder, config.anchors)
        self._pending: list[Record] = []
        self._unreported_drops = 0  # Dropped records that no gap record reports yet.
        self._behind = False  # In degrade mode, callers do not wait while the writer is behind.
        self._work, self._wrote = asyncio.Event(), asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None  # Fires at the earliest waiter's deadline.
        self._files: deque[_File] = deque()  # Unsealed files; the last one is being written.
        self._cleaned_at = -CLEANUP_INTERVAL_S
        self._writer_thread, self._maintenance_thread = (
            ThreadPoolExecutor(1, f"audit {name}") for name in ("writer", "keeper")
        )
        self._tasks = [asyncio.create_task(self._write_loop()), asyncio.create_task(self._maintenance_loop())]

    @property
    def full(self) -> bool:
        return self.appended - self.done >= MAX_PENDING

    def append(self, records: Sequence[Record]) -> bool:
        """Queue records, or drop them and return False if the queue is full.

        ``block`` mode never drops records; the caller stops admitting requests instead.
        """
        if self.full and self._config.on_write_error == "degrade":
            self.dropped += len(records)
            self._unreported_drops += len(records)
            return False
        self._pending += records
        self.appended += len(records)
        self._work.set()
        return True

    async def written(self, count: int, timeout_s: float) -> bool:
        """Wait until the first ``count`` records are written, and return False on timeout.

        In ``degrade`` mode the timeout is ``wait_ms``, and after one timeout it is zero until the writer catches up.
        """
        if self.done >= count:
            return True
        if self._config.on_write_error == "degrade":
            timeout_s = 0.0 if self._behind else self._config.wait_ms / 1e3
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while self.done < count and loop.time() < deadline:
            # Waiters share one timer, because a timer per waiter would cost as much as the record itself.
            if self._timer is None or deadline < self._timer.when():
                self._set_timer(loop.call_at(deadline, self._wake))
            await self._wrote.wait()
        self._behind |= self.done < count
        return self.done >= count

    def _set_timer(self, timer: asyncio.TimerHandle | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = timer

    def _wake(self) -> None:
        self._set_timer(None)
        self._wrote.set()
        self._wrote.clear()

    async def close(self) -> None:
        """Write pending records and seal the file, giving up after CLOSE_S."""
        try:
            async with asyncio.timeout(CLOSE_S):
                while self.done < self.appended:
                    await self._wrote.wait()
                for task in self._tasks:
                    task.cancel()
                await asyncio.wrap_future(self._maintenance_thread.submit(self._seal, 0))
        except OSError as error:
            log.error("audit: failed to seal the log, %d records lost: %r", self.appended - self.done, error)
        for task, thread in zip(self._tasks, (self._writer_thread, self._maintenance_thread), strict=True):
            task.cancel()
            thread.shutdown(wait=False)

    async def _write_loop(self) -> None:
        while True:
            await self._work.wait()
            self._work.clear()
            batch, self._pending = self._pending, []
            while not await self._run_in_thread(self._writer_thread, self._write_batch, batch):
                self._behind = True
                await asyncio.sleep(RETRY_S)
            self.done, self._behind = self.done + len(batch), False
            if self._unreported_drops and not self.full:
                self.append([{"kind": "gap", "time": time.time(), "records": self._unreported_drops}])
                self._unreported_drops = 0
            self._wake()

    async def _maintenance_loop(self) -> None:
        while True:
            await asyncio.sleep(self._config.fsync_s)
            await self._run_in_thread(self._maintenance_thread, self._maintain)

    async def _run_in_thread(self, thread: ThreadPoolExecutor, work: Callable[..., None], *arguments: object) -> bool:
        try:
            await asyncio.wrap_future(thread.submit(work, *arguments))
        except Exception as error:  # noqa: BLE001  # An uncaught error would end the task and stop the log for good.
            self._warn("audit: %r; retrying", error, cause=None if isinstance(error, OSError) else error)
            return False
        return True

    # The methods below run in the writer and maintenance threads.

    def _write_batch(self, batch: list[Record]) -> None:
        file = self._files[-1] if self._files else None
        if file is None or file.size >= self._config.file_bytes or time.monotonic() > file.opened_at + DAY_S:
            self._files.append(file := _File(self._folder, self._anchors))
        file.append(batch if file.size else [self._header, *batch], self._write)

    def _maintain(self) -> None:
        rotated = len(self._files) > 1
        try:
            self._seal(1)
            if self._files:
                self._files[0].sync()
        finally:  # Also when the disk is full, because cleaning up frees space.
            if rotated or time.monotonic() > self._cleaned_at + CLEANUP_INTERVAL_S:
                self._cleaned_at = time.monotonic()
                clean_up(self._config, time.time())

    def _seal(self, num_kept_open: int) -> None:
        while len(self._files) > num_kept_open:
            self._files[0].sync(seal=True)
            self._files.popleft()


def clean_up(config: AuditConfig, now: float) -> None:
    """Delete files beyond the retention limits and compress the rest, skipping files that a router has open."""
    folder, kept_bytes = Path(config.folder), 0
    for name, path in reversed(list_log_files(folder).items()):
        with suppress(BlockingIOError, FileNotFoundError), path.open("r+b") as file:
            stat = os.fstat(file.fileno())
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            old = stat.st_mtime < now - config.retention_days * DAY_S
            if old or (config.retention_bytes is not None and kept_bytes >= config.retention_bytes):
                for end in (LOG, COMPRESSED):
                    (folder / f"{name}{end}").unlink(missing_ok=True)
                (anchor_folder(folder, config.anchors) / f"{name}{ANCHOR}").unlink(missing_ok=True)
            elif stat.st_size:  # An empty file is about to be locked by its writer.
                kept_bytes += stat.st_size if path.name.endswith(COMPRESSED) else _compress(path, stat)


def _compress(path: Path, stat: os.stat_result) -> int:
    """Compress a log file and return its new size. On failure, such as a full disk, it stays uncompressed."""
    part = path.with_suffix(".part")
    try:
        with path.open("rb") as plain, open(part, "wb", opener=_open_private) as packed:
            _, size = zstandard.ZstdCompressor(write_checksum=True).copy_stream(plain, packed)
            packed.flush()
            os.fsync(packed)
    except OSError as error:
        log.warning("audit: failed to compress %s: %s", path.name, error)
        part.unlink(missing_ok=True)
        return stat.st_size
    os.utime(part, (stat.st_atime, stat.st_mtime))
    part.replace(path.with_suffix(COMPRESSED))
    path.unlink()
    return size
