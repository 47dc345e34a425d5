"""Writes an audit log: off the event loop, and yet before a token leaves.

    append ─▶ pending ─▶ writing thread: chain, write(2) ─▶ whoever waits in ``written`` goes on
    every fsync_s ─▶ keeping thread: fsync, then anchor; full files are packed, old ones removed

All that is pending is one write, so a batch of rounds costs one. What was written survives the router's death; what was
synced, the machine's. A write that fails is taken back and tried again, so the chain has no torn line. Routers may
share a folder: each writes files of its own, and locks the one it has open.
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

from paceline.audit.chain import ANCHOR, ANCHOR_HEADER, FORMAT_VERSION, LOG, PACKED, ChainHead, anchors_of, files_of
from paceline.audit.records import Record
from paceline.nouns.errors import InvalidRequest
from paceline.nouns.format_version import FORMAT_VERSION_KEY
from paceline.runtime.complaints import Complaints
from paceline.runtime.config import AuditConfig

log = logging.getLogger(__name__)

MAX_PENDING = 32_768  # records
RETRY_S, TIDY_S, CLOSE_S, DAY_S = 0.2, 60.0, 5.0, 86_400.0

Write = Callable[[int, bytes, int], int]  # as os.pwrite


def prepare(config: AuditConfig) -> None:
    """Make its folders. Raises InvalidRequest if they can't be written to."""
    for name, path in (("folder", Path(config.folder)), ("anchors", anchors_of(Path(config.folder), config.anchors))):
        with suppress(OSError):
            path.mkdir(0o750, parents=True, exist_ok=True)
        if not (path.is_dir() and os.access(path, os.W_OK)):
            raise InvalidRequest(f"audit.{name}", expected="a folder that may be written to", got=str(path))


def _private(path: str, flags: int) -> int:
    return os.open(path, flags, 0o640)


class _File:
    """One thread appends, another syncs."""

    def __init__(self, folder: Path, anchors: Path) -> None:
        name = f"{datetime.now(UTC):%Y%m%dT%H%M%S%f}-{secrets.token_hex(4)}"
        self.head, self.size, self.since = ChainHead(name.encode()), 0, time.monotonic()
        self._anchored, self._anchor = self.head, anchors / f"{name}{ANCHOR}"
        self._file = _private(f"{folder}/{name}{LOG}", os.O_WRONLY | os.O_CREAT | os.O_EXCL)
        fcntl.flock(self._file, fcntl.LOCK_EX)
        with suppress(OSError):  # told when it is synced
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
            with open(self._anchor, "ab", buffering=0, opener=_private) as anchor:
                anchor.write((b"" if anchor.tell() else ANCHOR_HEADER) + head.anchor(sealed=seal))
                os.fsync(anchor)
            self._anchored = head
        if seal:
            os.close(self._file)


class AuditWriter:
    """Of one router; it belongs to the event loop that makes it. Raises what ``prepare`` does.

    Args:
        header: the first record of every file.
    """

    def __init__(self, config: AuditConfig, header: Record, write: Write = os.pwrite) -> None:
        prepare(config)
        self.appended = self.done = self.dropped = 0  # records so far
        self._config = config
        self._header = {FORMAT_VERSION_KEY: FORMAT_VERSION, **header}
        self._write = write
        self._folder, self._complain = Path(config.folder), Complaints(log)
        self._anchors = anchors_of(self._folder, config.anchors)
        self._pending: list[Record] = []
        self._gap = 0  # dropped, and not yet said
        self._late = False  # nobody waits until it has caught up
        self._work, self._wrote = asyncio.Event(), asyncio.Event()
        self._alarm: asyncio.TimerHandle | None = None  # at the first deadline of those who wait
        self._files: deque[_File] = deque()  # not sealed; the last is written to
        self._tidied_at = -TIDY_S
        self._writing, self._keeping = (ThreadPoolExecutor(1, f"audit {name}") for name in ("writer", "keeper"))
        self._tasks = [asyncio.create_task(self._write_all()), asyncio.create_task(self._keep_all())]

    @property
    def full(self) -> bool:
        return self.appended - self.done >= MAX_PENDING

    def append(self, records: Sequence[Record]) -> bool:
        """False if they are dropped, as too many wait. With ``block`` none is: the caller takes no more requests."""
        if self.full and self._config.on_trouble == "degrade":
            self.dropped += len(records)
            self._gap += len(records)
            return False
        self._pending += records
        self.appended += len(records)
        self._work.set()
        return True

    async def written(self, count: int, timeout_s: float) -> bool:
        """Whether the first so many records are, within that time. With ``degrade`` that is ``wait_ms`` once, and then
        no time at all until the log has caught up."""
        if self.done >= count:
            return True
        if self._config.on_trouble == "degrade":
            timeout_s = 0.0 if self._late else self._config.wait_ms / 1e3
        loop = asyncio.get_running_loop()
        deadline = loop.time() + timeout_s
        while self.done < count and loop.time() < deadline:
            if self._alarm is None or deadline < self._alarm.when():  # a timer each would cost as much as the record
                self._set_alarm(loop.call_at(deadline, self._wake))
            await self._wrote.wait()
        self._late |= self.done < count
        return self.done >= count

    def _set_alarm(self, alarm: asyncio.TimerHandle | None) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
        self._alarm = alarm

    def _wake(self) -> None:
        self._set_alarm(None)
        self._wrote.set()
        self._wrote.clear()

    async def close(self) -> None:
        """Write what is pending and seal the file, as far as that goes in CLOSE_S."""
        try:
            async with asyncio.timeout(CLOSE_S):
                while self.done < self.appended:
                    await self._wrote.wait()
                for task in self._tasks:
                    task.cancel()
                await asyncio.wrap_future(self._keeping.submit(self._seal, 0))
        except OSError as error:
            log.error("audit: not sealed, and %d records are lost: %r", self.appended - self.done, error)
        for task, thread in zip(self._tasks, (self._writing, self._keeping), strict=True):
            task.cancel()
            thread.shutdown(wait=False)

    async def _write_all(self) -> None:
        while True:
            await self._work.wait()
            self._work.clear()
            batch, self._pending = self._pending, []
            while not await self._tried(self._writing, self._put, batch):
                self._late = True
                await asyncio.sleep(RETRY_S)
            self.done, self._late = self.done + len(batch), False
            if self._gap and not self.full:
                self.append([{"kind": "gap", "time": time.time(), "records": self._gap}])
                self._gap = 0
            self._wake()

    async def _keep_all(self) -> None:
        while True:
            await asyncio.sleep(self._config.fsync_s)
            await self._tried(self._keeping, self._keep)

    async def _tried(self, thread: ThreadPoolExecutor, work: Callable[..., None], *arguments: object) -> bool:
        try:
            await asyncio.wrap_future(thread.submit(work, *arguments))
        except Exception as error:  # noqa: BLE001  # a log that nobody tries any more would stay silent for good
            self._complain("audit: %r; it is tried again", error, cause=None if isinstance(error, OSError) else error)
            return False
        return True

    # In the threads -------------------------------------------------------------------------------------------------

    def _put(self, batch: list[Record]) -> None:
        file = self._files[-1] if self._files else None
        if file is None or file.size >= self._config.file_bytes or time.monotonic() > file.since + DAY_S:
            self._files.append(file := _File(self._folder, self._anchors))
        file.append(batch if file.size else [self._header, *batch], self._write)

    def _keep(self) -> None:
        rotated = len(self._files) > 1
        try:
            self._seal(1)
            if self._files:
                self._files[0].sync()
        finally:  # on a full disk, too: it makes room
            if rotated or time.monotonic() > self._tidied_at + TIDY_S:
                self._tidied_at = time.monotonic()
                tidy(self._config, time.time())

    def _seal(self, but: int) -> None:
        while len(self._files) > but:
            self._files[0].sync(seal=True)
            self._files.popleft()


def tidy(config: AuditConfig, now: float) -> None:
    """Remove files that are too old or too many, and pack the others, of those that no router has open."""
    folder, kept = Path(config.folder), 0
    for name, path in reversed(files_of(folder).items()):
        with suppress(BlockingIOError, FileNotFoundError), path.open("r+b") as file:
            stat = os.fstat(file.fileno())
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            old = stat.st_mtime < now - config.retention_days * DAY_S
            if old or (config.retention_bytes is not None and kept >= config.retention_bytes):
                for end in (LOG, PACKED):
                    (folder / f"{name}{end}").unlink(missing_ok=True)
                (anchors_of(folder, config.anchors) / f"{name}{ANCHOR}").unlink(missing_ok=True)
            elif stat.st_size:  # an empty one is about to be locked
                kept += stat.st_size if path.name.endswith(PACKED) else _pack(path, stat)


def _pack(path: Path, stat: os.stat_result) -> int:
    """Its size afterwards. One that there is no room to pack stays as it is."""
    part = path.with_suffix(".part")
    try:
        with path.open("rb") as plain, open(part, "wb", opener=_private) as packed:
            _, size = zstandard.ZstdCompressor(write_checksum=True).copy_stream(plain, packed)
            packed.flush()
            os.fsync(packed)
    except OSError as error:
        log.warning("audit: %s is not packed: %s", path.name, error)
        part.unlink(missing_ok=True)
        return stat.st_size
    os.utime(part, (stat.st_atime, stat.st_mtime))
    part.replace(path.with_suffix(PACKED))
    path.unlink()
    return size
