"""Segment folders survive crashes and stay within their budget."""

import errno
import math
import os
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from paceline.cache.prefixes.record import PAGE_BYTES, Record
from paceline.cache.prefixes.segment_folder import (
    MAX_REMOVED_SEGMENTS,
    METADATA_FILE,
    QUOTA_RETRY_S,
    SUFFIX,
    SegmentFolder,
)

BUDGET = 32 * 8 * PAGE_BYTES  # so a segment has eight pages
RECORD = b"r" * 100

WRITER = """
import sys
from pathlib import Path
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.segment_folder import SegmentFolder
folder = SegmentFolder(Path(sys.argv[1]), budget_bytes=int(sys.argv[2]))
for number in range(3):
    folder.append(Record.of(bytes([number]) * 32, b"of another process"))
print("written", flush=True)
sys.stdin.read()
"""


class Clock:
    """A manually advanced clock."""

    def __init__(self) -> None:
        self.now = 1e9

    def __call__(self) -> float:
        return self.now


def key(number: int) -> bytes:
    return number.to_bytes(32, "big")


def open_folder(path: Path, ttl_s: float = math.inf, clock: Clock | None = None) -> SegmentFolder:
    """Open a folder and scan all of it."""
    folder = SegmentFolder(path, budget_bytes=BUDGET, ttl_s=ttl_s, clock=clock or Clock())
    scan_all(folder)
    return folder


def scan_all(folder: SegmentFolder) -> None:
    while folder.scan():
        pass


def read(folder: SegmentFolder, number: int) -> bytes | None:
    location = folder.locations.find(key(number))
    found = None if location is None else folder.read(key(number), location)
    return None if found is None else bytes(found.payload)


def used_bytes(path: Path) -> int:
    return sum(file.stat().st_size for file in path.iterdir())


@settings(max_examples=40, deadline=None)
@given(st.data())
def test_a_torn_tail_loses_only_the_torn_records(data: st.DataObject) -> None:
    with tempfile.TemporaryDirectory() as name:
        path, expected, number = Path(name), dict[int, bytes](), 0
        for _ in range(data.draw(st.integers(1, 3), label="restarts")):
            folder = open_folder(path)
            for length in data.draw(st.lists(st.integers(0, 2 * PAGE_BYTES), max_size=8), label="lengths"):
                number += 1
                expected[number] = bytes([number]) * length
                assert folder.append(Record.of(key(number), expected[number]))
            assert {known: read(folder, known) for known in expected} == expected
            folder.close()

            segments = sorted(path.glob(f"*{SUFFIX}"))
            if segments:
                cut = data.draw(st.integers(0, segments[-1].stat().st_size), label="cut")
                os.truncate(segments[-1], cut)
                for known in list(expected):
                    location = folder.locations[key(known)]
                    if location.segment == int(segments[-1].stem) and location.offset + location.length > cut:
                        del expected[known]
        folder = open_folder(path)
        assert {
            known: read(folder, known) for known in range(1, number + 1) if read(folder, known) is not None
        } == expected
        folder.close()


def test_a_corrupt_page_loses_one_record(tmp_path: Path) -> None:
    folder = open_folder(tmp_path)
    for number in range(3):
        folder.append(Record.of(key(number), RECORD))
    folder.close()
    with next(tmp_path.glob(f"*{SUFFIX}")).open("r+b") as file:
        file.seek(PAGE_BYTES)
        file.write(bytes(PAGE_BYTES))
    assert [read(open_folder(tmp_path), number) for number in range(3)] == [RECORD, None, RECORD]


def test_used_records_survive_a_stream_of_unused_ones(tmp_path: Path) -> None:
    """Mooncake #2474: a folder without an eviction policy grew until the disk was full."""
    folder = open_folder(tmp_path)
    for number in range(1, 601):
        assert folder.append(Record.of(key(number), bytes(PAGE_BYTES) + RECORD))
        assert read(folder, 1) == bytes(PAGE_BYTES) + RECORD
        assert used_bytes(tmp_path) <= BUDGET
    assert read(folder, 2) is None
    assert read(folder, 600) is not None
    assert len(folder.locations) > 100
    assert folder.locations == open_folder(tmp_path).locations


def test_new_records_fit_when_all_records_are_used(tmp_path: Path) -> None:
    folder = open_folder(tmp_path)
    for number in range(400):
        assert folder.append(Record.of(key(number), RECORD))
        assert read(folder, number) == RECORD
        assert used_bytes(tmp_path) <= BUDGET


def test_two_writers_share_a_folder_and_its_budget(tmp_path: Path) -> None:
    folders = [open_folder(tmp_path), open_folder(tmp_path)]
    for number in range(500):
        assert folders[number % 2].append(Record.of(key(number), RECORD))
        assert used_bytes(tmp_path) <= BUDGET
    for folder in folders:
        scan_all(folder)
        assert [read(folder, number) for number in range(490, 500)] == [RECORD] * 10
    assert folders[0].locations == folders[1].locations


def test_expired_records_are_deleted_even_if_used(tmp_path: Path) -> None:
    clock = Clock()
    folder = open_folder(tmp_path, 100.0, clock)
    folder.append(Record.of(key(1), RECORD))
    clock.now += 60
    scan_all(folder)
    folder.append(Record.of(key(2), RECORD))
    assert [read(folder, 1), read(folder, 2)] == [RECORD, RECORD]
    clock.now += 50
    assert [read(folder, 1), read(folder, 2)] == [None, RECORD]
    scan_all(folder)
    assert list(folder.locations) == [key(2)]
    assert len(list(tmp_path.glob(f"*{SUFFIX}"))) == 1


def nearly_full_folder(path: Path, clock: Clock) -> SegmentFolder:
    folder = open_folder(path, 100.0, clock)
    for number in range(200):
        folder.append(Record.of(key(number), RECORD))
    folder.close()
    return folder


@pytest.mark.parametrize(("age_s", "budget_bytes", "num_kept"), [(101, BUDGET, 0), (0, BUDGET // 4, 56)])
def test_a_scan_removes_many_segments_in_small_steps(
    tmp_path: Path, age_s: int, budget_bytes: int, num_kept: int
) -> None:
    clock = Clock()
    folder = nearly_full_folder(tmp_path, clock)
    clock.now += age_s
    folder.budget_bytes = budget_bytes
    has_more = True
    while has_more:
        before = used_bytes(tmp_path)
        has_more = folder.scan()
        assert before - used_bytes(tmp_path) <= MAX_REMOVED_SEGMENTS * folder.segment_bytes
    assert set(folder.locations) == set(map(key, range(200 - num_kept, 200)))


def test_a_write_far_over_the_budget_removes_only_a_few_segments(tmp_path: Path) -> None:
    folder = nearly_full_folder(tmp_path, Clock())
    folder.budget_bytes = BUDGET // 4
    before = used_bytes(tmp_path)
    assert folder.append(Record.of(key(200), RECORD))
    assert folder.segment_bytes < before - used_bytes(tmp_path) <= 2 * MAX_REMOVED_SEGMENTS * folder.segment_bytes
    folder.close()


def test_a_dropped_record_stays_dropped_and_can_be_stored_again(tmp_path: Path) -> None:
    folder = open_folder(tmp_path)
    folder.append(Record.of(key(1), b"damaged"))
    location = folder.locations[key(1)]
    folder.drop(key(1), location)
    assert read(folder, 1) is None
    assert not open_folder(tmp_path).locations
    assert folder.append(Record.of(key(1), b"whole"))
    folder.drop(key(1), location)  # a stale drop
    assert read(open_folder(tmp_path), 1) == b"whole"


def test_an_incompatible_folder_is_rejected(tmp_path: Path) -> None:
    (tmp_path / METADATA_FILE).write_text('{"schema": 99}')
    with pytest.raises(OSError, match=r"expected format version 1, got 99; .*upgrade Paceline, or use another folder"):
        open_folder(tmp_path)
    open_folder(tmp_path / "ours").close()
    with pytest.raises(OSError, match="needs a budget of at least"):
        SegmentFolder(tmp_path / "ours", budget_bytes=BUDGET // 16).scan()


def test_a_failed_write_leaves_no_partial_record(tmp_path: Path) -> None:
    folder = open_folder(tmp_path)
    folder.append(Record.of(key(1), RECORD))
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2 * PAGE_BYTES, before[1]))
    try:
        with pytest.raises(OSError, match="File too large"):
            folder.append(Record.of(key(2), RECORD * 90))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert [read(folder, number) for number in (1, 2)] == [RECORD, None]
    assert folder.append(Record.of(key(2), RECORD * 90))
    assert [read(open_folder(tmp_path), number) for number in (1, 2)] == [RECORD, RECORD * 90]


def test_an_emptied_folder_is_recreated(tmp_path: Path) -> None:
    folder = open_folder(tmp_path)
    folder.append(Record.of(key(1), RECORD))
    for file in tmp_path.iterdir():
        file.unlink()
    with pytest.raises(FileNotFoundError, match="emptied while in use"):
        folder.scan()
    scan_all(folder)
    assert not folder.locations
    assert folder.append(Record.of(key(1), RECORD))
    assert read(open_folder(tmp_path), 1) == RECORD


@pytest.mark.e2e
def test_a_killed_writers_partial_record_is_truncated(tmp_path: Path) -> None:
    command = [sys.executable, "-c", WRITER, str(tmp_path), str(BUDGET)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "written\n"
        folder = open_folder(tmp_path)
        (segment,) = tmp_path.glob(f"*{SUFFIX}")
        with segment.open("ab") as file:
            file.write(b"unfinished")
        torn = segment.stat().st_size
        assert len(folder.locations) == 3
        scan_all(folder)
        assert segment.stat().st_size == torn, "the writer is still alive"
        process.kill()
    scan_all(folder)
    assert segment.stat().st_size == torn - len(b"unfinished")
    assert len(folder.locations) == 3


class SmallDisk(SegmentFolder):
    """A folder on a disk that fills up before the budget is reached."""

    capacity = BUDGET // 2
    error = errno.ENOSPC

    def _write(self, record: Record, created_at: float) -> None:
        if used_bytes(self.path) + PAGE_BYTES > self.capacity:
            raise OSError(self.error, os.strerror(self.error))
        super()._write(record, created_at)

    def _free_bytes(self):
        return self.capacity - used_bytes(self.path) if self.error == errno.ENOSPC else 1 << 40


@pytest.mark.parametrize("error", [errno.ENOSPC, errno.EDQUOT], ids=["disk", "quota"])
def test_the_budget_returns_with_the_space(tmp_path, error):
    clock = Clock()
    folder = SmallDisk(tmp_path, budget_bytes=BUDGET, clock=clock)
    folder.error = error
    with pytest.raises(OSError, match=os.strerror(error)):
        all(folder.append(Record.of(key(number), RECORD)) for number in range(200))
    shrunk = folder.budget_bytes
    scan_all(folder)
    assert folder.budget_bytes == shrunk <= BUDGET // 2
    assert "the disk was full" in folder.shortage
    folder.capacity = 2 * BUDGET
    clock.now += QUOTA_RETRY_S * (error == errno.EDQUOT)
    scan_all(folder)
    assert all(folder.append(Record.of(key(number), RECORD)) for number in range(200, 600))
    assert (folder.shortage, used_bytes(tmp_path) > 0.8 * BUDGET) == ("", True)


def test_a_full_disk_shrinks_the_budget(tmp_path: Path) -> None:
    folder = SmallDisk(tmp_path, budget_bytes=BUDGET, clock=Clock())
    stored, failures = 0, 0
    for number in range(200):
        try:
            stored += folder.append(Record.of(key(number), RECORD))
        except OSError:
            failures += 1
    assert (stored, failures) == (199, 1)
    assert read(folder, 199) == RECORD
