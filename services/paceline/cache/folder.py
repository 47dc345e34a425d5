"""A folder of segments: records one after the other in files, found again whatever dies.

    folder/segments.json       its schema, id and segments' size; who locks it may add and remove files
    folder/001797721234.seg    frame ‖ record, again and again; every frame begins a page of 4 KiB

A frame says whose record follows, its length and since when it is kept, and has a checksum. Two bytes behind that are
written later, by anybody: whether the record was used, and whether it was dropped. All else is only ever appended, by
the one process that made the file and keeps it locked; when it dies the system lets go of the lock, the others see that
nobody writes there any more, and cut off what it left unfinished. Nothing is synced: a power loss costs what the system
had not written yet, usually the last half a minute. Such a record has no frame, or its reader finds it damaged.

The oldest segment makes room for new ones, but what was used of it moves on, in its old order, in which a block's
parent comes before it. So use by any process counts, and a stream of records that nobody reads again passes through.
"""

from __future__ import annotations

import errno
import fcntl
import json
import math
import os
import secrets
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import ClassVar

import xxhash

from paceline.cache.blocks import Buffer, Record, record_nbytes
from paceline.cache.pool import PAGE_BYTES, BufferPool
from paceline.cache.store import RecordLocation
from paceline.types.errors import InvalidRequest
from paceline.types.format_version import check_format_version

SCHEMA = 1
ABOUT_FILE = "segments.json"
SUFFIX = ".seg"
MAX_SEGMENT_BYTES = 256 << 20
SEGMENTS = 32  # in a folder that is full, or more; also how many processes may write to it, less two
MIN_SEGMENTS = 4
LOOK_RECORDS = 1000  # found by one look, so that writes needn't wait long for it
AHEAD = 32  # frames that are asked for before it is their turn
IDLE_BYTES = 64 << 20  # memory that records pass through
LOCK_LIMIT_S = 2.0
_LOCK_PAUSE_S = 0.005


@dataclass(frozen=True, slots=True)
class Frame:
    """What lies before a record."""

    key: bytes
    length: int  # of the record, in bytes
    since: float  # seconds since the epoch; moving on doesn't make a record younger
    used: bool = False
    dropped: bool = False

    BYTES: ClassVar = 64
    USED_AT: ClassVar = 56
    DROPPED_AT: ClassVar = 57
    _FIELDS: ClassVar = struct.Struct("<32sQd")
    _REST: ClassVar = struct.Struct("<Q??6x")

    def pack(self, folder: int) -> bytes:
        """The folder's id is in the checksum: no record's bytes pass for a frame."""
        fields = self._FIELDS.pack(self.key, self.length, self.since)
        return fields + self._REST.pack(xxhash.xxh3_64_intdigest(fields, seed=folder), self.used, self.dropped)

    @classmethod
    def unpack(cls, data: bytes, folder: int) -> Frame | None:
        """None if this is no frame of that folder. What follows it in ``data`` is ignored."""
        if len(data) < cls.BYTES:
            return None
        told, used, dropped = cls._REST.unpack_from(data, cls._FIELDS.size)
        if told != xxhash.xxh3_64_intdigest(data[: cls._FIELDS.size], seed=folder):
            return None
        key, length, since = cls._FIELDS.unpack_from(data)
        return cls(key, length, since, used, dropped)


@dataclass(slots=True)
class _Segment:
    """What is known of a file."""

    growing: bool = True  # somebody may append to it
    size: int = 0  # in bytes
    seen: int = 0  # bytes up to the page behind the last record that was found
    youngest: float = 0.0  # since when that record is kept that will expire last
    keys: list[bytes] = field(default_factory=list)


@dataclass(slots=True)
class _Writing:
    """The segment this process appends to."""

    number: int
    file: int
    since: float
    end: int = 0


class Folder:
    """One process's view of a folder. Used by one thread, but for ``places`` and ``read``, which any may use.

    Whatever fails raises OSError, whose text is for people. The next call begins anew.

    Args:
        path: made if it isn't there.
        budget_bytes: of all files of all processes together, at most; theirs should be the same. If the disk is full
            earlier, it becomes what the folder then holds.
        ttl_s: how long a record is served, used or not. Where a folder is in use, its bytes go within 1.3 times that.
        clock: seconds since the epoch.
    """

    def __init__(
        self, path: Path, *, budget_bytes: int, ttl_s: float = math.inf, clock: Callable[[], float] = time.time
    ) -> None:
        self.path, self.budget_bytes = path, budget_bytes
        self.id = 0  # until it is open
        self.segment_bytes = 0
        self.places: dict[bytes, bytes] = {}
        """Key -> packed place: some 200 bytes a record in memory, nothing of which Python's collector looks at."""
        self._ttl_s, self._clock = ttl_s, clock
        self._about: int | None = None  # the open file whose lock guards the list of files
        self._writing: _Writing | None = None
        self._segments: dict[int, _Segment] = {}
        self._unseen: list[int] = []
        self._recovered = False
        self._news: dict[bytes, RecordLocation | None] = {}
        self._used: set[RecordLocation] = set()  # and not marked so yet
        self._direct = 0  # the flag that keeps records out of the system's own cache, if the disk knows it
        self._pool = BufferPool(IDLE_BYTES)

    # What a store does.

    def append(self, key: bytes, record: Record) -> bool:
        """Keep a record, unless there is one of that key; whether there is one now. Not if it is larger than a
        segment."""
        with self._open():
            length = record_nbytes(record)
            if key in self.places or Frame.BYTES + length > self.segment_bytes:
                return key in self.places
            begins = not self._fits(length)
            if begins:
                self._begin_segment()
            self._write(Frame(key, length, self._clock()), record)
            while begins and self._retire_oldest():  # so that the next has room, and nothing used goes unseen
                pass
            return True

    def read(self, key: bytes, place: RecordLocation) -> Buffer | None:
        """The record that lies there; None if it doesn't any more."""
        end = Frame.BYTES + place.length
        pages = self._pool.take(_page(end))
        with suppress(FileNotFoundError), _opened(self._path(place.segment), self._direct) as file:
            count = os.preadv(file, [pages], place.offset - Frame.BYTES)
            frame = Frame.unpack(bytes(pages[: Frame.BYTES]), self.id)
            if frame and count >= end and (frame.key, frame.length) == (key, place.length) and self._serves(frame):
                if not frame.used:
                    self._used.add(place)
                return pages[Frame.BYTES : end]
        return None

    def drop(self, key: bytes, place: RecordLocation) -> None:
        """Forget a record for good, if it lies there still."""
        with self._open():
            if self.places.get(key) != place.pack():
                return
            del self.places[key]
            self._mark(place, Frame.DROPPED_AT)

    def look(self) -> bool:
        """Find what others wrote since the last time, which at first is everything: a segment a call, or part of one,
        the newest first; whether there is more. What is expired, or over the budget, goes."""
        with self._open():
            self._mark_used()
            if not self._unseen:
                if self._writing is not None and self._clock() - self._writing.since > self._ttl_s / 4:
                    self._end_segment()  # else a record in it would wait for all that come after it
                with self._alone():
                    self._make_room(0)
                self._unseen = sorted(number for number, known in self._segments.items() if known.seen < known.size)
            if self._unseen:
                self._look_through(self._unseen.pop())
            self._recovered |= not self._unseen
            return bool(self._unseen)

    @property
    def unseen(self) -> int:
        """Segments that are still to be looked through."""
        return len(self._unseen)

    def frames(self) -> Iterator[tuple[RecordLocation, Frame]]:
        """Every record that is known and served, in the order of writing."""
        for number in sorted(self._segments):
            with suppress(FileNotFoundError), _opened(self._path(number)) as file:
                for at, frame in self._frames(file, 0):
                    place = RecordLocation(self.id, number, at + Frame.BYTES, frame.length)
                    if self._serves(frame) and self.places.get(frame.key) == place.pack():
                        yield place, frame

    def news(self) -> dict[bytes, RecordLocation | None]:
        """What changed since the last call that others can't know: where records lie now, None for those that are gone.
        After a start it is everything, for an index may have been lost."""
        news, self._news = self._news, {}
        return news

    def close(self) -> None:
        """Let go of all files."""
        self._end_segment()
        if self._about is not None:
            os.close(self._about)
            self._about = None

    # Files.

    def _path(self, number: int) -> Path:
        return self.path / f"{number:012d}{SUFFIX}"

    @contextmanager
    def _open(self) -> Iterator[None]:
        """The folder is open in the block, and closed if that fails."""
        try:
            if self._about is None:
                self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
                self._about = os.open(self.path / ABOUT_FILE, os.O_RDWR | os.O_CREAT, 0o600)
                with self._alone():
                    self._identify(self._about)
                self._direct = _direct(self.path / ABOUT_FILE)
            yield
        except OSError as error:
            self.close()
            if error.errno in (errno.ENOSPC, errno.EDQUOT):  # as much as there is, less one to write
                held = sum(segment.size for segment in self._segments.values())
                self.budget_bytes = max(held, MIN_SEGMENTS * self.segment_bytes)
            raise

    def _identify(self, about: int) -> None:
        """Read what the folder is, or say it, if it is new."""
        text = os.pread(about, PAGE_BYTES, 0)
        if not text:
            segment_bytes = min(MAX_SEGMENT_BYTES, self.budget_bytes // SEGMENTS // PAGE_BYTES * PAGE_BYTES)
            text = json.dumps({"schema": SCHEMA, "id": secrets.randbits(64), "segment_bytes": segment_bytes}).encode()
            os.pwrite(about, text, 0)
        try:
            facts = json.loads(text)
            check_format_version(ABOUT_FILE, facts, SCHEMA, "schema")
            found, segment_bytes = int(facts["id"]), int(facts["segment_bytes"])
        except InvalidRequest as error:
            raise OSError(f"{error}, or use another folder") from error
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            problem = f"expected schema {SCHEMA}, got {text[:80]!r}"
            raise OSError(f"{ABOUT_FILE}: {problem}; name another folder or empty it") from error
        if MIN_SEGMENTS * segment_bytes > self.budget_bytes:
            least = f"{MIN_SEGMENTS * segment_bytes} bytes or more"
            raise OSError(f"made for a budget of {least}, got {self.budget_bytes}; empty it to begin anew")
        if found != self.id:
            self.places.clear()
            self._used.clear()
            self._segments, self._unseen, self._recovered = {}, [], False
        self.id, self.segment_bytes = found, segment_bytes

    @contextmanager
    def _alone(self) -> Iterator[None]:
        """Nobody else adds or removes files during the block, which is short."""
        assert self._about is not None
        deadline = time.monotonic() + LOCK_LIMIT_S
        while not _locked(self._about):
            if time.monotonic() > deadline:
                raise TimeoutError(f"another process has held the lock of {ABOUT_FILE} for {LOCK_LIMIT_S:g} s")
            time.sleep(_LOCK_PAUSE_S)
        try:
            if not os.fstat(self._about).st_nlink:
                raise FileNotFoundError("somebody emptied it")
            yield
        finally:
            fcntl.flock(self._about, fcntl.LOCK_UN)

    def _survey(self) -> int:
        """Learn which segments there are, and which are finished. Returns the bytes they may come to. Only alone."""
        names = [name.removesuffix(SUFFIX) for name in os.listdir(self.path) if name.endswith(SUFFIX)]
        numbers = {int(name) for name in names if name.isdecimal()}
        if self._writing is not None and self._writing.number not in numbers:
            raise FileNotFoundError(f"somebody removed {self._path(self._writing.number).name}")
        for number in self._segments.keys() - numbers:
            self._forget(number)
        for number in numbers - self._segments.keys():
            self._segments[number] = _Segment()
        for number, segment in self._segments.items():
            if segment.growing:
                with _opened(self._path(number)) as file:
                    segment.growing, segment.size = not _locked(file), os.fstat(file).st_size
        return sum(self._bytes(segment) for segment in self._segments.values())

    def _bytes(self, segment: _Segment) -> int:
        return self.segment_bytes if segment.growing else segment.size

    def _make_room(self, size: int) -> None:
        """Remove segments that hold nothing to serve, and the oldest until so many bytes are free. Only alone."""
        total = self._survey() + PAGE_BYTES + size  # the page is that of ABOUT_FILE
        for number, segment in sorted(self._segments.items()):
            expired = segment.seen >= segment.size and segment.youngest + self._ttl_s < self._clock()
            if not segment.growing and (total > self.budget_bytes or expired or not segment.size):
                total -= segment.size
                self._remove(number)
        if size and total > self.budget_bytes:
            raise OSError(f"no room for one more process: {len(self._segments)} write to {self.budget_bytes} bytes")

    def _remove(self, number: int) -> None:
        self._path(number).unlink(missing_ok=True)
        for key in self._forget(number):
            self._news[key] = None

    def _forget(self, number: int) -> list[bytes]:
        """The keys of records that are gone with it."""
        gone = [key for key in self._segments.pop(number).keys if self._segment_of(key) == number]
        for key in gone:
            self.places.pop(key, None)  # there may have been two of it
        return gone

    def _segment_of(self, key: bytes) -> int | None:
        """Where a record lies, as far as is known."""
        place = RecordLocation.unpack(self.places.get(key, b""))
        return None if place is None else place.segment

    # Writing.

    def _begin_segment(self) -> None:
        self._end_segment()
        with self._alone():
            self._make_room(self.segment_bytes)
            now = self._clock()
            number = max(int(now), max(self._segments, default=0) + 1)  # never one that was there before
            file = os.open(self._path(number), os.O_RDWR | os.O_CREAT | os.O_EXCL | self._direct, 0o600)
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self._segments[number], self._writing = _Segment(), _Writing(number, file, now)

    def _end_segment(self) -> None:
        if self._writing is None:
            return
        writing, self._writing = self._writing, None
        segment = self._segments[writing.number]
        segment.growing, segment.size = False, writing.end
        with suppress(OSError):
            os.ftruncate(writing.file, writing.end)  # behind it lies what the disk had no room for
        os.close(writing.file)

    def _mark(self, place: RecordLocation, byte: int) -> None:
        """Set a byte of a record's frame."""
        with suppress(FileNotFoundError), _opened(self._path(place.segment)) as file:
            os.pwrite(file, b"\1", place.offset - Frame.BYTES + byte)

    def _mark_used(self) -> None:
        """Readers don't wait for that."""
        while self._used:
            self._mark(self._used.pop(), Frame.USED_AT)

    def _fits(self, length: int) -> bool:
        """Whether a record does, in the segment that is being written."""
        return self._writing is not None and self._writing.end + Frame.BYTES + length <= self.segment_bytes

    def _write(self, frame: Frame, record: Record) -> None:
        assert self._writing is not None
        end = _page(Frame.BYTES + frame.length)
        pages, at = self._pool.take(end), 0
        for part in (frame.pack(self.id), *record, bytes(end - Frame.BYTES - frame.length)):
            pages[at : at + len(part)] = memoryview(part).cast("B")
            at += len(part)
        at = 0
        while at < end:
            at += os.pwrite(self._writing.file, pages[at:end], self._writing.end + at)
        self._take_in(self._writing.number, self._writing.end, frame)
        self._writing.end += end
        self._segments[self._writing.number].size = self._writing.end

    def _retire_oldest(self) -> bool:
        """Remove the oldest segment, if the next new one would find no room, once what was used of it has moved on;
        whether that was done."""
        self._mark_used()
        with ExitStack() as files:
            with self._alone():
                if self._survey() + PAGE_BYTES + self.segment_bytes <= self.budget_bytes:
                    return False
                for number in sorted(number for number, segment in self._segments.items() if not segment.growing):
                    file = files.enter_context(_opened(self._path(number)))
                    if _locked(file):  # else another process is at it
                        break
                else:
                    return False
            self._move_on(number, file)
            with self._alone():
                self._remove(number)
            return True

    def _move_on(self, number: int, file: int) -> None:
        """Write again what was used of a segment, up to half of it: more would leave too little for what is new."""
        left = self._segments[number].size // 2
        for at, frame in self._frames(file, 0):
            if not frame.used or frame.length > left or not self._fits(frame.length):
                continue
            record = self.read(frame.key, RecordLocation(self.id, number, at + Frame.BYTES, frame.length))
            if record is not None and self._segment_of(frame.key) in (number, None):  # there is no newer one
                left -= frame.length
                self._write(Frame(frame.key, frame.length, frame.since), (record,))

    # Finding.

    def _look_through(self, number: int) -> None:
        """Take in what was appended to a segment, and cut off what a dead process left unfinished. If there are many
        records, the next look goes on."""
        segment = self._segments.get(number)
        if segment is None:
            return
        with suppress(FileNotFoundError), _opened(self._path(number)) as file:
            count = 0
            for at, frame in islice(self._frames(file, segment.seen), LOOK_RECORDS):
                self._take_in(number, at, frame)
                count += 1
            if count == LOOK_RECORDS:
                self._unseen.append(number)
            elif not segment.growing and segment.seen < segment.size:
                os.ftruncate(file, segment.seen)
                segment.size = segment.seen

    def _frames(self, file: int, start: int) -> Iterator[tuple[int, Frame]]:
        """Where the frames of whole records lie from there on. Pages where one should be and isn't are passed over."""
        size = os.fstat(file).st_size
        at = expected = start
        while at + Frame.BYTES <= size:
            frame = Frame.unpack(os.pread(file, Frame.BYTES, at), self.id)
            if frame is None:
                at += PAGE_BYTES
                continue
            end = at + Frame.BYTES + frame.length
            if end > size:
                return  # it is being written, or never will be
            yield at, frame
            next_at = _page(end)
            expected = max(at, expected)
            while expected < min(size, at + AHEAD * (next_at - at)):  # records are mostly of one size
                expected += next_at - at
                _will_read(file, expected)
            at = next_at

    def _take_in(self, number: int, at: int, frame: Frame) -> None:
        """Know of a record. Of two with one key the newer segment's counts, which will be there for longer."""
        segment = self._segments[number]
        segment.seen = _page(at + Frame.BYTES + frame.length)
        segment.youngest = max(segment.youngest, frame.since)
        if not self._serves(frame):
            return
        segment.keys.append(frame.key)
        if (self._segment_of(frame.key) or 0) < number:
            place = RecordLocation(self.id, number, at + Frame.BYTES, frame.length)
            self.places[frame.key] = place.pack()
            if not self._recovered or (self._writing is not None and self._writing.number == number):
                self._news[frame.key] = place

    def _serves(self, frame: Frame) -> bool:
        return not frame.dropped and self._clock() < frame.since + self._ttl_s


def _page(at: int) -> int:
    """The first page's beginning from there on."""
    return -(-at // PAGE_BYTES) * PAGE_BYTES


@contextmanager
def _opened(path: Path, flags: int = 0) -> Iterator[int]:
    file = os.open(path, os.O_RDWR | flags)
    try:
        yield file
    finally:
        os.close(file)


def _direct(path: Path) -> int:
    """``O_DIRECT``, if files beside that one can be opened with it: reads and writes of whole records then cost a
    fraction of the CPU time, and push nothing out of the system's memory."""
    flag = getattr(os, "O_DIRECT", 0)
    try:
        with _opened(path, flag):
            return flag
    except OSError:
        return 0


def _will_read(file: int, at: int) -> None:
    """Have the system fetch a page meanwhile: looking through a segment is all waiting for single pages."""
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(file, at, PAGE_BYTES, os.POSIX_FADV_WILLNEED)


def _locked(file: int) -> bool:
    """Lock an open file, unless somebody else has."""
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
