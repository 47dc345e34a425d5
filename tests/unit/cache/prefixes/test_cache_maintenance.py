"""Maintenance of segment folders."""

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from paceline.cache.prefixes import maintenance
from paceline.cache.prefixes.blocks import make_key
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.segment_folder import SUFFIX, SegmentFolder
from paceline.common.types.errors import InvalidRequest

BUDGET = 1 << 20
KEYS = [make_key(bytes([number]) * 32, b"layout") for number in range(40)]


@pytest.fixture
def path(tmp_path: Path) -> Iterator[Path]:
    """A folder with a record for each key, still open for writing."""
    folder = SegmentFolder(tmp_path, budget_bytes=BUDGET, clock=lambda: time.time() - 100)
    for key in KEYS:
        assert folder.append(Record.of(key, b"state of " + key))
    yield tmp_path
    folder.close()


def test_entries_come_in_the_order_of_writing(path: Path) -> None:
    assert [frame.key for _, frame in maintenance.entries(path)] == KEYS


def test_damaged_records_are_found_and_dropped(path: Path) -> None:
    segment = min(path.glob(f"*{SUFFIX}"))
    segment.write_bytes(segment.read_bytes().replace(b"state of " + KEYS[3], b"stale of " + KEYS[3]))
    assert [intact for *_, intact in maintenance.verify(path)].index(False) == 3
    assert [intact for *_, intact in maintenance.verify(path)] == [True] * 39


def test_expired_and_over_budget_records_are_collected(path: Path) -> None:
    before, after = maintenance.collect_garbage(path, budget_bytes=BUDGET // 8)
    assert before.records == 40
    assert 0 < after.records < 40
    assert after.size < BUDGET // 8
    assert maintenance.collect_garbage(path, budget_bytes=BUDGET, ttl_s=1000) == (after, after)
    assert maintenance.collect_garbage(path, budget_bytes=BUDGET, ttl_s=50)[1].records == 0


def test_inspecting_a_missing_folder_does_not_create_it(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match="expected a folder of cache segments"):
        list(maintenance.entries(tmp_path / "typo"))
    assert not list(tmp_path.iterdir())
