"""Fills a segment folder with one write per segment. A test compares the files with those of ``SegmentFolder``."""

import mmap
import os
import time
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from paceline.cache.prefixes.blocks import make_header
from paceline.cache.prefixes.record import PAGE_BYTES, Record, footprint
from paceline.cache.prefixes.segment_file import Frame, direct_io_flag, open_fd
from paceline.cache.prefixes.segment_folder import (
    MAX_SEGMENT_BYTES,
    METADATA_FILE,
    SEGMENTS_PER_FOLDER,
    SUFFIX,
    SegmentFolder,
)
from paceline.engine.kv_cache.sizes import BLOCK_BYTES

from bench.cache.scale.keys import make_keys
from bench.lib.progress import track

SEGMENT_RECORDS = MAX_SEGMENT_BYTES // footprint(BLOCK_BYTES)
"""As many as a real segment holds of the smallest blocks."""
SEGMENT_BYTES = SEGMENT_RECORDS * PAGE_BYTES


@dataclass(frozen=True, slots=True)
class FullFolder:
    """A folder at its capacity, filled with the keys numbered from 0."""

    path: Path
    num_segments: int

    @property
    def num_records(self) -> int:
        return self.num_segments * SEGMENT_RECORDS

    @property
    def budget_bytes(self) -> int:
        """A full folder also has its metadata, and room for the next segment."""
        return PAGE_BYTES + (self.num_segments + 1) * SEGMENT_BYTES


def make_record(key: bytes) -> Record:
    return Record.of(key, key)


def segment_path(folder: Path, number: int) -> Path:
    return folder / f"{number:012d}{SUFFIX}"


def fill_folder(path: Path, num_segments: int, created_at: float | None = None) -> FullFolder:
    created_at = time.time() if created_at is None else created_at
    # The first budget fixes the size of the segments.
    with closing(SegmentFolder(path, budget_bytes=SEGMENTS_PER_FOLDER * SEGMENT_BYTES)) as folder:
        folder.scan()
    flags = os.O_CREAT | direct_io_flag(path / METADATA_FILE)
    pages = mmap.mmap(-1, SEGMENT_BYTES)  # aligned for direct I/O
    for number in track(range(num_segments), "segments written"):
        for page, key in enumerate(make_keys(range(number * SEGMENT_RECORDS, (number + 1) * SEGMENT_RECORDS))):
            record = make_header(key, key) + key
            framed = Frame(key, len(record), created_at).pack(folder.id) + record
            pages[page * PAGE_BYTES : page * PAGE_BYTES + len(framed)] = framed
        with open_fd(segment_path(path, number + 1), flags) as fd:
            if os.write(fd, pages) < SEGMENT_BYTES:
                raise OSError(f"{path}: the disk is full; choose another with --folder")
    return FullFolder(path, num_segments)
