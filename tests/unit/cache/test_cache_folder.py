"""Folders of segments: what was kept is found again whatever dies, and never more than the budget."""

from __future__ import annotations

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
from paceline.cache.blocks import Record
from paceline.cache.folder import ABOUT_FILE, SUFFIX, Folder, Frame
from paceline.cache.pool import PAGE_BYTES
from paceline.cache.store import RecordLocation

BUDGET = 32 * 8 * PAGE_BYTES  # so a segment has eight pages
RECORD = b"r" * 100

WRITER = """
import sys
from pathlib import Path
from paceline.cache.folder import Folder
folder = Folder(Path(sys.argv[1]), budget_bytes=int(sys.argv[2]))
for number in range(3):
    folder.append(bytes([number]) * 32, (b"of another process",))
print("written", flush=True)
sys.stdin.read()
"""


class Clock:
    """Seconds that pass when a test says so."""

    def __init__(self) -> None:
        self.now = 1e9

    def __call__(self) -> float:
        return self.now


def key(number: int) -> bytes:
    return number.to_bytes(32, "big")


def opened(path: Path, ttl_s: float = math.inf, clock: Clock | None = None) -> Folder:
    """A folder that was looked through."""
    folder = Folder(path, budget_bytes=BUDGET, ttl_s=ttl_s, clock=clock or Clock())
    look(folder)
    return folder


def look(folder: Folder) -> None:
    while folder.look():
        pass


def read(folder: Folder, number: int) -> bytes | None:
    place = RecordLocation.unpack(folder.places.get(key(number), b""))
    found = None if place is None else folder.read(key(number), place)
    return None if found is None else bytes(found)


def used_bytes(path: Path) -> int:
    return sum(file.stat().st_size for file in path.iterdir())


@settings(max_examples=40, deadline=None)
@given(st.data())
def test_a_torn_tail_costs_the_records_it_tears_and_no_other(data: st.DataObject) -> None:
    with tempfile.TemporaryDirectory() as name:
        path, expected, number = Path(name), dict[int, bytes](), 0
        for _ in range(data.draw(st.integers(1, 3), "lives")):
            folder = opened(path)
            for length in data.draw(st.lists(st.integers(0, 2 * PAGE_BYTES), max_size=8), "lengths"):
                number += 1
                expected[number] = bytes([number]) * length
                assert folder.append(key(number), (expected[number][:7], expected[number][7:]))
            assert {known: read(folder, known) for known in expected} == expected
            folder.close()

            segments = sorted(path.glob(f"*{SUFFIX}"))
            if segments:
                cut = data.draw(st.integers(0, segments[-1].stat().st_size), "cut")
                os.truncate(segments[-1], cut)
                for known in list(expected):
                    place = RecordLocation.unpack(folder.places[key(known)])
                    if place and place.segment == int(segments[-1].stem) and place.offset + place.length > cut:
                        del expected[known]
        folder = opened(path)
        assert {
            known: read(folder, known) for known in range(1, number + 1) if read(folder, known) is not None
        } == expected
        folder.close()


def test_a_damaged_page_costs_one_record(tmp_path: Path) -> None:
    folder = opened(tmp_path)
    for number in range(3):
        folder.append(key(number), (RECORD,))
    folder.close()
    with next(tmp_path.glob(f"*{SUFFIX}")).open("r+b") as file:
        file.seek(PAGE_BYTES)
        file.write(bytes(PAGE_BYTES))
    assert [read(opened(tmp_path), number) for number in range(3)] == [RECORD, None, RECORD]


def test_what_is_used_outlives_a_stream_of_what_is_not_within_the_budget(tmp_path: Path) -> None:
    """Mooncake #2474: a folder that nobody set a policy for grew until the disk was full."""
    folder = opened(tmp_path)
    for number in range(1, 601):
        assert folder.append(key(number), (bytes(PAGE_BYTES), RECORD))
        assert read(folder, 1) == bytes(PAGE_BYTES) + RECORD
        assert used_bytes(tmp_path) <= BUDGET
    assert read(folder, 2) is None
    assert read(folder, 600) is not None
    assert len(folder.places) > 100
    assert folder.places == opened(tmp_path).places


def test_where_everything_is_used_there_is_room_for_what_is_new(tmp_path: Path) -> None:
    folder = opened(tmp_path)
    for number in range(400):
        assert folder.append(key(number), (RECORD,))
        assert read(folder, number) == RECORD
        assert used_bytes(tmp_path) <= BUDGET


def test_two_share_a_folder_and_its_budget(tmp_path: Path) -> None:
    folders = [opened(tmp_path), opened(tmp_path)]
    for number in range(500):
        assert folders[number % 2].append(key(number), (RECORD,))
        assert used_bytes(tmp_path) <= BUDGET
    for folder in folders:
        look(folder)
        assert [read(folder, number) for number in range(490, 500)] == [RECORD] * 10
    assert folders[0].places == folders[1].places


def test_records_expire_used_or_not_and_their_bytes_go(tmp_path: Path) -> None:
    clock = Clock()
    folder = opened(tmp_path, 100.0, clock)
    folder.append(key(1), (RECORD,))
    clock.now += 60
    look(folder)
    folder.append(key(2), (RECORD,))
    assert [read(folder, 1), read(folder, 2)] == [RECORD, RECORD]
    clock.now += 50
    assert [read(folder, 1), read(folder, 2)] == [None, RECORD]
    look(folder)
    assert list(folder.places) == [key(2)]
    assert len(list(tmp_path.glob(f"*{SUFFIX}"))) == 1


def test_what_was_dropped_stays_away_and_can_be_kept_again(tmp_path: Path) -> None:
    folder = opened(tmp_path)
    folder.append(key(1), (b"damaged",))
    place = RecordLocation.unpack(folder.places[key(1)])
    assert place is not None
    folder.drop(key(1), place)
    assert read(folder, 1) is None
    assert not opened(tmp_path).places
    assert folder.append(key(1), (b"whole",))
    folder.drop(key(1), place)  # somebody who is late
    assert read(opened(tmp_path), 1) == b"whole"


def test_a_folder_of_another_kind_is_refused_and_left_as_it_is(tmp_path: Path) -> None:
    (tmp_path / ABOUT_FILE).write_text('{"schema": 99}')
    with pytest.raises(OSError, match=r"expected format version 1, got 99; .*upgrade Paceline, or use another folder"):
        opened(tmp_path)
    opened(tmp_path / "ours").close()
    with pytest.raises(OSError, match="made for a budget of"):
        Folder(tmp_path / "ours", budget_bytes=BUDGET // 16).look()


def test_a_record_the_disk_has_no_room_for_leaves_nothing_behind(tmp_path: Path) -> None:
    folder = opened(tmp_path)
    folder.append(key(1), (RECORD,))
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (2 * PAGE_BYTES, before[1]))
    try:
        with pytest.raises(OSError, match="File too large"):
            folder.append(key(2), (RECORD * 90,))
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
    assert [read(folder, number) for number in (1, 2)] == [RECORD, None]
    assert folder.append(key(2), (RECORD * 90,))
    assert [read(opened(tmp_path), number) for number in (1, 2)] == [RECORD, RECORD * 90]


def test_a_folder_somebody_emptied_is_begun_anew(tmp_path: Path) -> None:
    folder = opened(tmp_path)
    folder.append(key(1), (RECORD,))
    for file in tmp_path.iterdir():
        file.unlink()
    with pytest.raises(FileNotFoundError, match="somebody emptied it"):
        folder.look()
    look(folder)
    assert not folder.places
    assert folder.append(key(1), (RECORD,))
    assert read(opened(tmp_path), 1) == RECORD


@pytest.mark.e2e
def test_a_process_that_is_killed_is_noticed(tmp_path: Path) -> None:
    command = [sys.executable, "-c", WRITER, str(tmp_path), str(BUDGET)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "written\n"
        folder = opened(tmp_path)
        (segment,) = tmp_path.glob(f"*{SUFFIX}")
        with segment.open("ab") as file:
            file.write(b"unfinished")
        torn = segment.stat().st_size
        assert len(folder.places) == 3
        look(folder)
        assert segment.stat().st_size == torn, "it may be at it still"
        process.kill()
    look(folder)
    assert segment.stat().st_size == torn - len(b"unfinished")
    assert len(folder.places) == 3


class SmallDisk(Folder):
    """A folder on a disk that is full before its budget is."""

    def _write(self, frame: Frame, record: Record) -> None:
        if used_bytes(self.path) + PAGE_BYTES > BUDGET // 2:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        super()._write(frame, record)


def test_a_full_disk_becomes_the_budget(tmp_path: Path) -> None:
    folder = SmallDisk(tmp_path, budget_bytes=BUDGET, clock=Clock())
    kept, failures = 0, 0
    for number in range(200):
        try:
            kept += folder.append(key(number), (RECORD,))
        except OSError:
            failures += 1
    assert (kept, failures) == (199, 1)
    assert read(folder, 199) == RECORD
