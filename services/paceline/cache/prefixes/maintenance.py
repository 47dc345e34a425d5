"""Maintenance of a segment folder: list, verify and collect garbage. Safe while the folder is in use."""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from paceline.cache.prefixes.blocks import CorruptRecordError
from paceline.cache.prefixes.segment_file import Frame
from paceline.cache.prefixes.segment_folder import METADATA_FILE, MIN_SEGMENTS, SegmentFolder
from paceline.cache.prefixes.store import RecordLocation
from paceline.common.types.errors import InvalidRequest

UNLIMITED_BYTES = 1 << 62

ProgressCallback = Callable[[str, int, int], object]
"""A progress callback, called with the activity, the units done and the total."""


def _no_progress(activity: str, done: int, total: int) -> None:
    pass


@dataclass(slots=True)
class FolderUsage:
    records: int = 0
    size: int = 0  # bytes
    used: int = 0  # records that were read since they were written
    oldest: float | None = None  # earliest retention start as a Unix time; None without records

    def add(self, location: RecordLocation, frame: Frame) -> None:
        self.records += 1
        self.size += location.length
        self.used += frame.used
        self.oldest = frame.created_at if self.oldest is None else min(self.oldest, frame.created_at)


def entries(path: Path, progress: ProgressCallback = _no_progress) -> Iterator[tuple[RecordLocation, Frame]]:
    """Scan the folder, then return an iterator over its live records, oldest segment first.

    Raises InvalidRequest if ``path`` is not a segment folder, or OSError if it cannot be read.
    """
    folder = _open_scanned(path, progress)

    def iterate() -> Iterator[tuple[RecordLocation, Frame]]:
        try:
            yield from folder.frames()
        finally:
            folder.close()

    return iterate()


def verify(path: Path, progress: ProgressCallback = _no_progress) -> Iterator[tuple[RecordLocation, Frame, bool]]:
    """Yield every record with whether it is intact, dropping corrupt ones. Raises like ``entries``."""
    folder = _open_scanned(path, progress)
    try:
        total = len(folder.locations)
        for number, (location, frame) in enumerate(folder.frames()):
            progress("reading", number, total)
            record = folder.read(frame.key, location)
            if record is None:
                continue  # evicted since the scan
            try:
                record.verify()
            except CorruptRecordError:
                folder.drop(frame.key, location)
                yield location, frame, False
            else:
                yield location, frame, True
    finally:
        folder.close()


def collect_garbage(
    path: Path,
    *,
    budget_bytes: int = UNLIMITED_BYTES,
    ttl_s: float = math.inf,
    progress: ProgressCallback = _no_progress,
) -> tuple[FolderUsage, FolderUsage]:
    """Remove whole segments that are expired or over the budget, and return the usage before and after.

    Raises like ``entries``, and InvalidRequest if the budget is too small for the folder's segment size.
    """
    folder = _open_scanned(path, progress)
    before = _usage(folder)
    min_budget_bytes = MIN_SEGMENTS * folder.segment_bytes
    if budget_bytes < min_budget_bytes:
        raise InvalidRequest("budget_bytes", expected=f"{min_budget_bytes} or more for this folder", got=budget_bytes)
    folder = _open_scanned(path, progress, budget_bytes, ttl_s)
    _scan(folder, _no_progress)  # evicts, now that the records' ages are known
    return before, _usage(folder)


def _usage(folder: SegmentFolder) -> FolderUsage:
    """Total a folder's records and close it."""
    usage = FolderUsage()
    try:
        for location, frame in folder.frames():
            usage.add(location, frame)
    finally:
        folder.close()
    return usage


def _open_scanned(
    path: Path, progress: ProgressCallback, budget_bytes: int = UNLIMITED_BYTES, ttl_s: float = math.inf
) -> SegmentFolder:
    if not (path / METADATA_FILE).exists():
        hint = f"it contains no {METADATA_FILE}"
        raise InvalidRequest("folder", expected="a folder of cache segments", got=str(path), hint=hint)
    folder = SegmentFolder(path, budget_bytes=budget_bytes, ttl_s=ttl_s)
    _scan(folder, progress)
    return folder


def _scan(folder: SegmentFolder, progress: ProgressCallback) -> None:
    total = 0
    while folder.scan():
        folder.take_index_updates()  # there is no shared index, and they would take more memory than the folder's own
        total = max(total, folder.num_unscanned_segments + 1)
        progress("finding", total - folder.num_unscanned_segments, total)
