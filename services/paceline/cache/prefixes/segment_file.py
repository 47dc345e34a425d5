"""The format of a segment file, and the system calls that access one.

A segment is a sequence of frames, each followed by its record. Every frame starts on a 4 KiB page boundary and holds
the record's key, length and creation time under a checksum. Two flag bytes after the checksum, ``used`` and
``dropped``, may be set later by any process. Everything else is append-only.
"""

import fcntl
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar

import xxhash

from paceline.cache.prefixes.record import FRAME_BYTES, PAGE_BYTES, align_to_page

READAHEAD_FRAMES = 32


@dataclass(frozen=True, slots=True)
class Frame:
    """The header that precedes a record."""

    key: bytes
    length: int  # of the record, in bytes
    created_at: float  # Unix time; copying a record to a newer segment does not reset it
    used: bool = False
    dropped: bool = False

    BYTES: ClassVar = FRAME_BYTES
    USED_OFFSET: ClassVar = 56
    DROPPED_OFFSET: ClassVar = 57
    _FIELDS: ClassVar = struct.Struct("<32sQd")
    _TRAILER: ClassVar = struct.Struct("<Q??6x")

    def pack(self, folder_id: int) -> bytes:
        """The checksum is seeded with the folder id, so that record contents cannot be mistaken for a frame."""
        fields = self._FIELDS.pack(self.key, self.length, self.created_at)
        return fields + self._TRAILER.pack(xxhash.xxh3_64_intdigest(fields, seed=folder_id), self.used, self.dropped)

    @classmethod
    def unpack(cls, data: bytes, folder_id: int) -> Frame | None:
        """Parse the start of ``data``. Return None if it is not a valid frame of this folder."""
        if len(data) < cls.BYTES:
            return None
        checksum, used, dropped = cls._TRAILER.unpack_from(data, cls._FIELDS.size)
        if checksum != xxhash.xxh3_64_intdigest(data[: cls._FIELDS.size], seed=folder_id):
            return None
        key, length, created_at = cls._FIELDS.unpack_from(data)
        return cls(key, length, created_at, used, dropped)


def read_frames(fd: int, folder_id: int, start: int = 0) -> Iterator[tuple[int, Frame]]:
    """Yield the offset and frame of each complete record from ``start`` on, skipping pages without a valid frame."""
    size = os.fstat(fd).st_size
    offset = prefetched = start
    while offset + Frame.BYTES <= size:
        frame = Frame.unpack(os.pread(fd, Frame.BYTES, offset), folder_id)
        if frame is None:
            offset += PAGE_BYTES
            continue
        end = offset + Frame.BYTES + frame.length
        if end > size:
            return  # the record is still being written, or its writer died
        yield offset, frame
        # A scan is bound by the latency of single-page reads. Most records have the same size, so prefetch the pages
        # on which the next frames are likely to be.
        stride = align_to_page(end) - offset
        prefetched = max(offset, prefetched)
        while prefetched < min(size, offset + READAHEAD_FRAMES * stride):
            prefetched += stride
            if hasattr(os, "posix_fadvise"):
                os.posix_fadvise(fd, prefetched, PAGE_BYTES, os.POSIX_FADV_WILLNEED)
        offset += stride


@contextmanager
def open_fd(path: Path, flags: int = 0) -> Iterator[int]:
    fd = os.open(path, os.O_RDWR | flags)
    try:
        yield fd
    finally:
        os.close(fd)


def direct_io_flag(path: Path) -> int:
    """Return ``O_DIRECT`` if the file system of ``path`` supports it, or else 0.

    Direct I/O of whole records takes a fraction of the CPU time and evicts nothing from the page cache.
    """
    flag = getattr(os, "O_DIRECT", 0)
    try:
        with open_fd(path, flag):
            return flag
    except OSError:
        return 0


def drop_cached_pages(fd: int) -> None:
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def try_lock(fd: int, mode: int = fcntl.LOCK_EX) -> bool:
    try:
        fcntl.flock(fd, mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
