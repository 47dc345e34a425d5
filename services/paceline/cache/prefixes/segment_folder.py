"""A crash-tolerant, log-structured record store in a folder that several processes can share.

    folder/segments.json       schema, folder id and segment size; its lock guards adding and removing segments
    folder/001797721234.seg    a segment (see ``segment_file``)

Only the process that created a segment appends to it, and it holds the file's lock meanwhile. If it dies, the lock is
released and other processes truncate its unfinished record. Nothing is fsynced, so a power loss costs the unflushed
writes, usually the last 30 seconds. Such a record either has no frame or fails its reader's checksum.

Eviction is second-chance: the oldest segment is removed after its used records have been copied to the newest one.
They keep their order, so a parent block still precedes its children. Reads by any process count as use, and records
that are never read cannot flush those that are.
"""

import errno
import fcntl
import json
import math
import os
import re
import secrets
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path

from paceline.cache.prefixes.blocks import HEADER_BYTES, KEY_BYTES
from paceline.cache.prefixes.location_table import LocationTable
from paceline.cache.prefixes.record import PAGE_BYTES, Record, align_to_page
from paceline.cache.prefixes.segment_file import (
    Frame,
    direct_io_flag,
    drop_cached_pages,
    open_fd,
    read_frames,
    try_lock,
)
from paceline.cache.prefixes.store import RecordLocation
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.format_version import check_format_version

SCHEMA = 1
METADATA_FILE = "segments.json"
SUFFIX = ".seg"
MAX_SEGMENT_BYTES = 256 << 20
SEGMENTS_PER_FOLDER = 32  # a full folder has at least this many, which allows two fewer writer processes
MIN_SEGMENTS = 4
MAX_RECORDS_PER_SCAN = 1000  # bounds how long a scan delays writes
MAX_REMOVED_SEGMENTS = 2  # full segments' worth per step, since terabytes can expire or exceed a new budget at once
LOCK_TIMEOUT_S = 2.0
QUOTA_RETRY_S = 600.0  # the disk's free space does not show a quota, so only another write can tell
_LOCK_POLL_S = 0.005
_SEGMENT_NAME = re.compile(r"[0-9]{12}" + re.escape(SUFFIX))


@dataclass(slots=True)
class _Segment:
    writable: bool = True  # some process may still append to it
    size_bytes: int = 0
    scanned_bytes: int = 0  # page-aligned end of the last indexed record
    newest_created_at: float = 0.0
    keys: bytearray = field(default_factory=bytearray)  # concatenated


@dataclass(slots=True)
class _ActiveSegment:
    number: int
    fd: int
    created_at: float
    end: int = 0


class SegmentFolder:
    """One process's view of a folder. Other threads may use only ``locations.find``, reads and ``shortage``.

    Failures raise OSError with a user-facing message, and the next call reopens the folder.

    Args:
        path: Created if it does not exist.
        budget_bytes: Limit on the total size of all processes' files; they should all use the same value. If the disk
            fills up first, it shrinks to the folder's size until a scan finds free space again.
        ttl_s: Lifetime of a record, used or not. While the folder is in use, its bytes are deleted within 1.3 * ttl_s.
        clock: Returns Unix time.
    """

    def __init__(
        self, path: Path, *, budget_bytes: int, ttl_s: float = math.inf, clock: Callable[[], float] = time.time
    ) -> None:
        self.path = path
        self.budget_bytes = budget_bytes
        self.id = 0  # set when the folder is opened
        self.segment_bytes = 0
        self.locations = LocationTable(self.id)
        self._missing_bytes = 0  # of the configured budget, since the disk was full
        self._regrow_at = 0.0
        self._ttl_s = ttl_s
        self._clock = clock
        self._metadata_fd: int | None = None
        self._active: _ActiveSegment | None = None
        self._segments: dict[int, _Segment] = {}
        self._listed_names: set[str] = set()  # lets a listing parse only the names that changed
        self._unscanned: list[int] = []
        self._recovered = False  # whether the first full scan has finished
        self._index_updates: dict[bytes, RecordLocation | None] = {}
        self._pending_used: set[RecordLocation] = set()  # flagged later, so that reads do not wait for a write
        self._direct_flag = 0

    def append(self, record: Record) -> bool:
        """Store a sealed record unless its key is present. Return False if it is larger than a segment."""
        with self._ensure_open():
            length = len(record.data)
            if self.locations.find(record.key) is not None:
                return True
            if Frame.BYTES + length > self.segment_bytes:
                return False
            needs_segment = not self._fits(length)
            if needs_segment:
                self._start_segment()
            self._write(record, self._clock())
            if needs_segment:
                self._evict_for_next_segment()
            return True

    def read_into(self, record: Record, location: RecordLocation) -> bool:
        """Fill a record from ``location``. Return False if that no longer holds one of its key and length."""
        length = len(record.data)
        with suppress(FileNotFoundError), open_fd(self._path(location.segment), self._direct_flag) as fd:
            is_whole = os.preadv(fd, [record.pages], location.offset - Frame.BYTES) >= Frame.BYTES + length
            frame = Frame.unpack(bytes(record.pages[: Frame.BYTES]), self.id)
            if frame and is_whole and (frame.key, frame.length) == (record.key, length) and self._live(frame):
                if not frame.used:
                    self._pending_used.add(location)
                return True
        return False

    def read(self, key: bytes, location: RecordLocation) -> Record | None:
        """Like ``read_into``, for a record whose length only the folder knows."""
        record = Record(key, location.length - HEADER_BYTES)
        return record if self.read_into(record, location) else None

    def drop(self, key: bytes, location: RecordLocation) -> None:
        """Remove a record permanently, if it is still at ``location``."""
        with self._ensure_open():
            if self.locations.find(key) == location:
                del self.locations[key]
                self._set_flag(location, Frame.DROPPED_OFFSET)

    def scan(self) -> bool:
        """Index records that other processes wrote, and remove segments that are expired or over the budget.

        Each call removes a few segments or scans one, newest first, and returns whether more remain.
        """
        with self._ensure_open():
            self._flush_used_flags()
            if not self._unscanned:
                self._regrow()
                if self._active is not None and self._clock() - self._active.created_at > self._ttl_s / 4:
                    self._finish_segment()  # a segment is deleted only once its newest record has expired
                with self._folder_lock():
                    self._list_segments()
                self._update_sizes()  # without the lock, because after a start this opens every segment
                with self._folder_lock():
                    if self._make_room(0):
                        return True
                self._unscanned = sorted(
                    number for number, segment in self._segments.items() if segment.scanned_bytes < segment.size_bytes
                )
            if self._unscanned:
                self._scan_segment(self._unscanned.pop())
            self._recovered |= not self._unscanned
            return bool(self._unscanned)

    @property
    def shortage(self) -> str:
        """Says why the budget is lower than configured, or is empty."""
        if not self._missing_bytes:
            return ""
        sizes = f"{self.budget_bytes >> 20:,} of {(self.budget_bytes + self._missing_bytes) >> 20:,} MiB"
        return f"the disk was full, so {self.path} is limited to {sizes} until there is space"

    @property
    def num_unscanned_segments(self) -> int:
        return len(self._unscanned)

    def frames(self) -> Iterator[tuple[RecordLocation, Frame]]:
        """Yield every indexed live record in write order."""
        for number in sorted(self._segments):
            with suppress(FileNotFoundError), open_fd(self._path(number)) as fd:
                for offset, frame in read_frames(fd, self.id):
                    location = self._location(number, offset, frame)
                    if self._live(frame) and self.locations.find(frame.key) == location:
                        yield location, frame

    def take_index_updates(self) -> dict[bytes, RecordLocation | None]:
        """Return this process's changes since the last call, with None for a removed record.

        After a start this covers every record, because the shared index may have been lost.
        """
        updates, self._index_updates = self._index_updates, {}
        return updates

    def close(self) -> None:
        self._finish_segment()
        if self._metadata_fd is not None:
            os.close(self._metadata_fd)
            self._metadata_fd = None

    # Opening and locking

    def _path(self, number: int) -> Path:
        return self.path / f"{number:012d}{SUFFIX}"

    @contextmanager
    def _ensure_open(self) -> Iterator[None]:
        """Open the folder if necessary, and close it if the block raises OSError."""
        try:
            if self._metadata_fd is None:
                self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
                self._metadata_fd = os.open(self.path / METADATA_FILE, os.O_RDWR | os.O_CREAT, 0o600)
                with self._folder_lock():
                    folder_id, segment_bytes = _read_or_create_metadata(self._metadata_fd, self.budget_bytes)
                if folder_id != self.id:
                    self.locations = LocationTable(folder_id)
                    self._pending_used.clear()
                    self._segments = {}
                    self._listed_names = set()
                    self._unscanned = []
                    self._recovered = False
                self.id = folder_id
                self.segment_bytes = segment_bytes
                self._direct_flag = direct_io_flag(self.path / METADATA_FILE)
            yield
        except OSError as error:
            self.close()
            if error.errno in (errno.ENOSPC, errno.EDQUOT):  # the next segment must fit within the current size
                size_bytes = sum(segment.size_bytes for segment in self._segments.values())
                self._limit_budget(max(size_bytes, MIN_SEGMENTS * self.segment_bytes))
                self._regrow_at = self._clock() + (QUOTA_RETRY_S if error.errno == errno.EDQUOT else 0.0)
            raise

    def _regrow(self) -> None:
        """Take back as much of the budget as the disk has room for, leaving what eviction may just have freed."""
        if self._missing_bytes and self._clock() >= self._regrow_at:
            room_bytes = self._reserved_bytes() + self._free_bytes() - MIN_SEGMENTS * self.segment_bytes
            self._limit_budget(max(self.budget_bytes, room_bytes))

    def _limit_budget(self, limit_bytes: int) -> None:
        configured_bytes = self.budget_bytes + self._missing_bytes
        self.budget_bytes = min(configured_bytes, limit_bytes)
        self._missing_bytes = configured_bytes - self.budget_bytes

    def _free_bytes(self) -> int:
        return shutil.disk_usage(self.path).free

    @contextmanager
    def _folder_lock(self) -> Iterator[None]:
        """Keep other processes from adding or removing segments. Hold it only briefly."""
        assert self._metadata_fd is not None
        deadline = time.monotonic() + LOCK_TIMEOUT_S
        while not try_lock(self._metadata_fd):
            if time.monotonic() > deadline:
                raise TimeoutError(f"another process has held the lock on {METADATA_FILE} for {LOCK_TIMEOUT_S:g} s")
            time.sleep(_LOCK_POLL_S)
        try:
            if not os.fstat(self._metadata_fd).st_nlink:
                raise FileNotFoundError("the folder was emptied while in use")
            yield
        finally:
            fcntl.flock(self._metadata_fd, fcntl.LOCK_UN)

    # Writing

    def _start_segment(self) -> None:
        self._finish_segment()
        with self._folder_lock():
            self._list_segments()
            self._update_sizes()
            self._make_room(self.segment_bytes)
            now = self._clock()
            number = max(int(now), max(self._segments, default=0) + 1)  # numbers are never reused
            fd = os.open(self._path(number), os.O_RDWR | os.O_CREAT | os.O_EXCL | self._direct_flag, 0o600)
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._segments[number] = _Segment()
            self._listed_names.add(self._path(number).name)
            self._active = _ActiveSegment(number, fd, now)

    def _finish_segment(self) -> None:
        if self._active is None:
            return
        active, self._active = self._active, None
        segment = self._segments[active.number]
        segment.writable = False
        segment.size_bytes = active.end
        with suppress(OSError):
            os.ftruncate(active.fd, active.end)  # a full disk may have left a partial record
        os.close(active.fd)

    def _fits(self, length: int) -> bool:
        return self._active is not None and self._active.end + Frame.BYTES + length <= self.segment_bytes

    def _write(self, record: Record, created_at: float) -> None:
        assert self._active is not None
        frame = Frame(record.key, len(record.data), created_at)
        pages, end = record.pages, len(record.pages)
        pages[: Frame.BYTES] = frame.pack(self.id)
        offset = 0
        while offset < end:
            offset += os.pwrite(self._active.fd, pages[offset:end], self._active.end + offset)
        self._index_record(self._active.number, self._active.end, frame)
        self._active.end += end
        self._segments[self._active.number].size_bytes = self._active.end

    def _set_flag(self, location: RecordLocation, flag_offset: int) -> None:
        with suppress(FileNotFoundError), open_fd(self._path(location.segment)) as fd:
            os.pwrite(fd, b"\1", location.offset - Frame.BYTES + flag_offset)

    def _flush_used_flags(self) -> None:
        while self._pending_used:
            self._set_flag(self._pending_used.pop(), Frame.USED_OFFSET)

    # Eviction

    def _make_room(self, needed_bytes: int) -> bool:
        """Remove empty and expired segments, and the oldest until ``needed_bytes`` are free. Needs the folder lock.

        Return whether more remain to be removed. In that case, more than a segment has been freed.
        """
        excess_bytes = self._reserved_bytes() + needed_bytes - self.budget_bytes
        expired_before = self._clock() - self._ttl_s
        freed_bytes = 0
        for number in sorted(self._segments):
            segment = self._segments[number]
            expired = segment.newest_created_at < expired_before and segment.scanned_bytes >= segment.size_bytes
            if not segment.writable and (freed_bytes < excess_bytes or expired or not segment.size_bytes):
                if freed_bytes >= MAX_REMOVED_SEGMENTS * self.segment_bytes:
                    return True
                freed_bytes += segment.size_bytes
                self._remove_segment(number)
        if needed_bytes and freed_bytes < excess_bytes:
            raise OSError(f"no room for another writer: {len(self._segments)} already share {self.budget_bytes} bytes")
        return False

    def _evict_for_next_segment(self) -> None:
        """Evict ahead of need and keep records with cache hits, which ``_make_room`` would discard."""
        self._flush_used_flags()
        excess_bytes = self._reserved_bytes() + self.segment_bytes - self.budget_bytes
        excess_bytes = min(excess_bytes, MAX_REMOVED_SEGMENTS * self.segment_bytes)
        for number in sorted(self._segments):
            if excess_bytes <= 0:
                return
            segment = self._segments[number]
            if not segment.writable and self._evict(number):
                excess_bytes -= segment.size_bytes

    def _evict(self, number: int) -> bool:
        """Copy a segment's records with cache hits, then delete it. Return False if another process is doing so."""
        with ExitStack() as files:
            with suppress(FileNotFoundError):  # another process has removed it since the listing
                fd = files.enter_context(open_fd(self._path(number)))
                if not try_lock(fd):
                    return False
                self._copy_used_records(number, fd)
            with self._folder_lock():
                self._remove_segment(number)
        return True

    def _copy_used_records(self, number: int, fd: int) -> None:
        """Copy used records to the active segment. Stop at half a segment, to leave room for new records."""
        remaining_bytes = self._segments[number].size_bytes // 2
        for offset, frame in read_frames(fd, self.id):
            if not frame.used or frame.length > remaining_bytes or not self._fits(frame.length):
                continue
            record = self.read(frame.key, self._location(number, offset, frame))
            if record is not None and self._segment_number(frame.key) in (number, None):  # no newer copy exists
                remaining_bytes -= frame.length
                self._write(record, frame.created_at)

    def _remove_segment(self, number: int) -> None:
        self._path(number).unlink(missing_ok=True)
        self._listed_names.discard(self._path(number).name)
        self._index_updates |= dict.fromkeys(self._unindex_segment(number))

    # Indexing

    def _list_segments(self) -> None:
        """Find the segments that other processes added or removed. Needs the folder lock."""
        names = set(os.listdir(self.path))
        if self._active is not None and self._path(self._active.number).name not in names:
            raise FileNotFoundError(f"{self._path(self._active.number).name} was deleted while in use")
        for name in sorted(filter(_SEGMENT_NAME.fullmatch, names ^ self._listed_names)):
            number = int(name.removesuffix(SUFFIX))
            if name in names:
                self._segments[number] = _Segment()
            else:
                self._unindex_segment(number)
        self._listed_names = names

    def _update_sizes(self) -> None:
        """Measure the segments that may have grown, and check whether they still have a writer."""
        for number, segment in self._segments.items():
            if segment.writable:
                try:
                    with open_fd(self._path(number)) as fd:
                        segment.writable = not try_lock(fd, fcntl.LOCK_SH)  # others may be checking it too
                        segment.size_bytes = os.fstat(fd).st_size
                except FileNotFoundError:  # removed since the listing
                    segment.writable, segment.size_bytes = False, 0

    def _reserved_bytes(self) -> int:
        """Return the size that the folder can grow to without a new segment."""
        sizes = (self.segment_bytes if segment.writable else segment.size_bytes for segment in self._segments.values())
        return PAGE_BYTES + sum(sizes)  # one page for the metadata file

    def _scan_segment(self, number: int) -> None:
        """Index a segment's new records, and truncate any unfinished record of a dead writer."""
        segment = self._segments.get(number)
        if segment is None:
            return
        with suppress(FileNotFoundError), open_fd(self._path(number)) as fd:
            num_records = 0
            for offset, frame in islice(read_frames(fd, self.id, segment.scanned_bytes), MAX_RECORDS_PER_SCAN):
                self._index_record(number, offset, frame)
                num_records += 1
            if self._direct_flag:  # reads bypass the page cache, where a page per record would add up to gigabytes
                drop_cached_pages(fd)
            if num_records == MAX_RECORDS_PER_SCAN:
                self._unscanned.append(number)
            elif not segment.writable and segment.scanned_bytes < segment.size_bytes:
                os.ftruncate(fd, segment.scanned_bytes)
                segment.size_bytes = segment.scanned_bytes

    def _index_record(self, number: int, offset: int, frame: Frame) -> None:
        """For a duplicate key, the copy in the newer segment wins, because it will be evicted later."""
        segment = self._segments[number]
        segment.scanned_bytes = align_to_page(offset + Frame.BYTES + frame.length)
        segment.newest_created_at = max(segment.newest_created_at, frame.created_at)
        if not self._live(frame):
            return
        segment.keys += frame.key
        if (self._segment_number(frame.key) or 0) < number:
            location = self._location(number, offset, frame)
            self.locations[frame.key] = location
            if not self._recovered or (self._active is not None and self._active.number == number):
                self._index_updates[frame.key] = location

    def _unindex_segment(self, number: int) -> list[bytes]:
        """Return the keys that are no longer available."""
        keys = bytes(self._segments.pop(number).keys)
        removed = []
        for start in range(0, len(keys), KEY_BYTES):
            key = keys[start : start + KEY_BYTES]
            if self._segment_number(key) == number:
                del self.locations[key]
                removed.append(key)
        return removed

    def _segment_number(self, key: bytes) -> int | None:
        location = self.locations.find(key)
        return None if location is None else location.segment

    def _location(self, number: int, frame_offset: int, frame: Frame) -> RecordLocation:
        return RecordLocation(self.id, number, frame_offset + Frame.BYTES, frame.length)

    def _live(self, frame: Frame) -> bool:
        return not frame.dropped and self._clock() < frame.created_at + self._ttl_s


def _read_or_create_metadata(fd: int, budget_bytes: int) -> tuple[int, int]:
    """Return the folder id and the segment size. Needs the folder lock."""
    text = os.pread(fd, PAGE_BYTES, 0)
    if not text:
        segment_bytes = min(MAX_SEGMENT_BYTES, budget_bytes // SEGMENTS_PER_FOLDER // PAGE_BYTES * PAGE_BYTES)
        text = json.dumps({"schema": SCHEMA, "id": secrets.randbits(64), "segment_bytes": segment_bytes}).encode()
        os.pwrite(fd, text, 0)
    try:
        metadata = json.loads(text)
        check_format_version(METADATA_FILE, metadata, SCHEMA, "schema")
        folder_id = int(metadata["id"])
        segment_bytes = int(metadata["segment_bytes"])
    except InvalidRequest as error:
        raise OSError(f"{error}, or use another folder") from error
    except (ValueError, TypeError, KeyError, AttributeError) as error:
        problem = f"expected schema {SCHEMA}, got {text[:80]!r}"
        raise OSError(f"{METADATA_FILE}: {problem}; use another folder or empty this one") from error
    if (min_bytes := MIN_SEGMENTS * segment_bytes) > budget_bytes:
        raise OSError(
            f"the folder needs a budget of at least {min_bytes} bytes, got {budget_bytes}; empty it to resize"
        )
    return folder_id, segment_bytes
