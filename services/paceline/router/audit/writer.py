"""Write the audit log off the event loop, but before the recorded tokens are sent to the client.

    append ─▶ pending ─▶ writer thread: hash chain, write(2) ─▶ callers waiting in ``written`` continue
    every fsync_s ─▶ maintenance thread: fsync, then anchor
    after a rotation, or every minute ─▶ clean-up thread: compress, apply retention; note other routers' files

All pending records go into one write, so a batch of rounds costs one system call. Written records survive a router
crash, and synced ones a machine crash. A failed write is truncated and retried, so the chain has no torn line. Routers
may share a folder: each writes its own files and locks the one it has open.

A file's header names its predecessor and that file's last hash, and ``files`` records name the other routers' files. A
file that is deleted together with its anchor is therefore still missed.
"""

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

from paceline.common.config.router import AuditConfig
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.format_version import FORMAT_VERSION_KEY
from paceline.router.audit import index, retention
from paceline.router.audit.anchors import ANCHOR, anchor_folder, append_anchor
from paceline.router.audit.chain import FORMAT_VERSION, LOG, NAME_TIME, ChainHead, list_log_files, open_private
from paceline.router.audit.records import Record
from paceline.router.audit.shared_inputs import SHARED, InputPacker

log = logging.getLogger(__name__)

MAX_PENDING = 32_768  # records
RETRY_S = 0.2
CLEANUP_INTERVAL_S = 60.0
CLOSE_S = 5.0
STALLED_S = 10.0  # A write that takes longer counts as failing.
MAX_NAMED_FILES = 256  # Per record. When a router starts, earlier routers have named the older files.

_EMPTY = ChainHead(b"0" * 32)  # Anchors a file that has no record.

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
    with suppress(OSError):  # Otherwise a query might create it, as a user whose folders routers cannot write to.
        Path(config.folder, index.FOLDER).mkdir(0o750, exist_ok=True)


class _File:
    """An open log file. One thread appends to it and another syncs it."""

    def __init__(self, folder: Path, anchors: Path, header: Record) -> None:
        self.name = f"{datetime.now(UTC):{NAME_TIME}}-{secrets.token_hex(4)}"
        self.head = self._anchored = ChainHead(self.name.encode())
        self.size = 0
        self.opened_at = time.monotonic()
        self.displaced = False  # It was deleted, replaced or truncated, so records written to it cannot be read.
        self._header = header
        self._anchors = anchors
        self._inputs = InputPacker()
        self._path = f"{folder}/{self.name}{LOG}"
        folder.mkdir(0o750, parents=True, exist_ok=True)
        self._file = open(self._path, "xb", buffering=0, opener=open_private)  # noqa: SIM115
        fcntl.flock(self._file, fcntl.LOCK_EX)
        self._identity = os.fstat(self._file.fileno())
        with suppress(OSError):  # A persistent failure is reported by sync.
            anchors.mkdir(0o750, parents=True, exist_ok=True)
            (anchors / f"{self.name}{ANCHOR}").touch(0o640)

    def append(self, records: Sequence[Record], write: Write) -> bool:
        """Write the records, or return False if the file turns out to be displaced. Raises OSError."""
        records = [self._inputs.pack(record) if SHARED in record else record for record in records]
        data, head = self.head.extended(records if self.size else [self._header, *records])
        descriptor, done = self._file.fileno(), 0
        if self._check_displaced():
            return False
        try:
            while done < len(data):
                done += write(descriptor, data[done:], self.size + done)
        except OSError:
            self._inputs = InputPacker()
            os.ftruncate(descriptor, self.size)
            raise
        self.head, self.size = head, self.size + len(data)
        return True

    def _check_displaced(self) -> bool:
        """Writes to an unlinked file succeed, so only its path shows whether it is still there."""
        try:
            found = os.stat(self._path)  # This runs for every batch.
            self.displaced = found.st_size < self.size or not os.path.samestat(found, self._identity)
        except FileNotFoundError, NotADirectoryError:
            self.displaced = True
        return self.displaced

    def link(self) -> Record:
        """Describe the file for its successor's header."""
        link = {"file": self.name, "records": self.head.number, "hash": self.head.digest.decode()}
        return link | {"displaced": True} if self.displaced else link

    def sync(self, *, seal: bool = False) -> None:
        head = self.head
        if seal or head != self._anchored:
            if not self._file.closed:
                os.fsync(self._file)
            if seal and self.displaced:
                self.close()  # Frees a deleted file's space, which the anchor may need.
            self._anchors.mkdir(0o750, parents=True, exist_ok=True)
            append_anchor(self._anchors, self.name, head if head.number else _EMPTY, sealed=seal)
            self._anchored = head
        if seal:
            self.close()

    def close(self) -> None:
        self._file.close()


class AuditWriter:
    """One router's audit log, bound to the event loop that creates it. Raises the errors of ``prepare``.

    Args:
        header: the first record of every file.
    """

    def __init__(
        self,
        config: AuditConfig,
        header: Record,
        write: Write = os.pwrite,
        clean_up: Callable[[AuditConfig, float], None] = retention.clean_up,
    ) -> None:
        prepare(config)
        self._clean_up = clean_up
        self.appended = self.done = self.dropped = 0  # Cumulative record counts.
        self.lost_through = 0  # Records up to this count may have been in a file that was displaced.
        self._config = config
        self._header = {FORMAT_VERSION_KEY: FORMAT_VERSION, **header}
        self._write = write
        self._folder = Path(config.folder)
        self._warn = RateLimitedLogger(log)
        self._anchors = anchor_folder(self._folder, config.anchors)
        self._pending: list[Record] = []
        self._unreported_drops = 0  # Dropped records that no gap record reports yet.
        self._behind = False  # In degrade mode, callers do not wait while the writer is behind.
        self._error = ""  # Why the latest write failed.
        self._writing_since: float | None = None
        self._work, self._wrote = asyncio.Event(), asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None  # Fires at the earliest waiter's deadline.
        self._files: deque[_File] = deque()  # Unsealed files; the last one is being written.
        self._named: set[str] = set()  # Files that this router's log already names.
        self._cleaned_at = -CLEANUP_INTERVAL_S
        self._cleanup_due = asyncio.Event()
        self._writer_thread, self._maintenance_thread, self._cleanup_thread = (
            ThreadPoolExecutor(1, f"audit {name}") for name in ("writer", "maintenance", "clean-up")
        )
        self._write_task = asyncio.create_task(self._write_loop())
        self._upkeep_tasks = [asyncio.create_task(self._maintenance_loop()), asyncio.create_task(self._cleanup_loop())]

    @property
    def full(self) -> bool:
        return self.appended - self.done >= MAX_PENDING

    @property
    def failure(self) -> str:
        """Why records cannot be written at the moment; empty if they can."""
        if self._error:
            return self._error
        if self._writing_since is not None and time.monotonic() > self._writing_since + STALLED_S:
            return f"a write has taken more than {STALLED_S:g} s"
        return "the write queue is full" if self.full else ""

    async def open(self) -> None:
        """Create and anchor the first file. If the disk fails later, that file stays unsealed and shows the loss."""
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                await self._run_in_thread(self._writer_thread, self._write_batch, [])
                await self._run_in_thread(self._maintenance_thread, self._sync)

    def append(self, records: Sequence[Record]) -> bool:
        """Queue records, or drop them and return False if the queue is full.

        ``block`` mode never drops records; the caller stops admitting requests instead.
        """
        if self.full and self._config.on_write_error == "degrade":
            self.dropped += len(records)
            self._unreported_drops += len(records)
            return False
        self._enqueue(records)
        return True

    def _enqueue(self, records: Sequence[Record]) -> None:
        self._pending += records
        self.appended += len(records)
        self._work.set()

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

    async def close(self, timeout_s: float = CLOSE_S) -> None:
        """Write pending records and seal the file. After the timeout, give up and leave it unsealed."""
        for task in self._upkeep_tasks:
            task.cancel()
        deadline = asyncio.get_running_loop().time() + timeout_s
        try:
            async with asyncio.timeout_at(deadline):
                await self._name_other_files()
                while self.done < self.appended or self._writing_since is not None:
                    await self._wrote.wait()
                self._write_task.cancel()
                await asyncio.wrap_future(self._maintenance_thread.submit(self._seal, 0))
        except OSError as error:
            log.error("audit: failed to seal the log, %d records lost: %r", self.appended - self.done, error)
        self._write_task.cancel()
        self._writer_thread.submit(self._release)
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):  # Let a compression finish.
                await asyncio.wrap_future(self._cleanup_thread.submit(lambda: None))
        for thread in (self._writer_thread, self._maintenance_thread, self._cleanup_thread):
            thread.shutdown(wait=False)

    async def _write_loop(self) -> None:
        while True:
            await self._work.wait()
            self._work.clear()
            batch, self._pending = self._pending, []
            self._writing_since = time.monotonic()
            while error := await self._run_in_thread(self._writer_thread, self._write_batch, batch):
                self._error, self._behind = error, True
                await asyncio.sleep(RETRY_S)
            self.done += len(batch)
            self._error, self._behind, self._writing_since = "", False, None
            if self._unreported_drops and not self.full:
                self._enqueue([{"kind": "gap", "time": time.time(), "records": self._unreported_drops}])
                self._unreported_drops = 0
            self._wake()

    async def _maintenance_loop(self) -> None:
        while True:
            await asyncio.sleep(self._config.fsync_s)
            if self._files:
                self._work.set()  # An empty batch lets an idle router notice a deleted file.
            rotated = len(self._files) > 1
            await self._run_in_thread(self._maintenance_thread, self._sync)
            if rotated or time.monotonic() > self._cleaned_at + CLEANUP_INTERVAL_S:
                self._cleaned_at = time.monotonic()
                self._cleanup_due.set()

    async def _cleanup_loop(self) -> None:
        """Compressing and indexing a file takes seconds, which must not delay fsyncs and anchors."""
        while True:
            await self._cleanup_due.wait()
            self._cleanup_due.clear()
            await self._run_in_thread(self._cleanup_thread, self._clean_up, self._config, time.time())
            await self._name_other_files()

    async def _name_other_files(self) -> None:
        if not self._files:
            return
        with suppress(OSError):
            names = set(await asyncio.wrap_future(self._maintenance_thread.submit(list_log_files, self._folder)))
            if new := sorted(names - self._named - {file.name for file in tuple(self._files)}):
                self._enqueue([{"kind": "files", "names": new[-MAX_NAMED_FILES:]}])
            self._named = names

    async def _run_in_thread(self, thread: ThreadPoolExecutor, work: Callable[..., None], *arguments: object) -> str:
        """Return why the work failed, or an empty string."""
        try:
            await asyncio.wrap_future(thread.submit(work, *arguments))
        except OSError as error:
            self._warn("audit: %r; retrying", error)
            return error.strerror or type(error).__name__
        except Exception as error:  # noqa: BLE001  # An uncaught error would end the task and stop the log for good.
            self._warn("audit: internal error; retrying", cause=error)
            return "internal error"
        return ""

    # The methods below run in the writer and maintenance threads.

    def _write_batch(self, batch: list[Record]) -> None:
        # Otherwise idle routers with a small file_bytes would keep starting files and naming each other's.
        file = self._current_file(limit_size=any(record.get("kind") != "files" for record in batch))
        if not file.append(batch, self._write):
            log.error("audit: %s was deleted, replaced or truncated; continuing in a new file", file.name)
            self.lost_through = self.done
            if not self._current_file().append(batch, self._write):
                raise OSError("the new log file disappeared")

    def _current_file(self, *, limit_size: bool = False) -> _File:
        if not self._files:
            self._files.append(_File(self._folder, self._anchors, self._header))
        file = self._files[-1]
        full = limit_size and file.size >= self._config.file_bytes
        if file.displaced or full or time.monotonic() > file.opened_at + retention.DAY_S:
            try:
                self._files.append(_File(self._folder, self._anchors, self._header | {"previous": file.link()}))
            except OSError as error:
                if file.displaced:
                    raise
                self._warn("audit: failed to start a new file, so %s keeps growing: %r", file.name, error)
        return self._files[-1]

    def _sync(self) -> None:
        self._seal(1)
        if self._files:
            self._files[0].sync()

    def _seal(self, num_kept_open: int) -> None:
        while len(self._files) > num_kept_open:
            self._files[0].sync(seal=True)
            self._files.popleft()

    def _release(self) -> None:
        for file in tuple(self._files):
            file.close()
