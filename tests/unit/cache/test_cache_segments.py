"""Segments as a store: whatever disks and other processes do, an answer comes, and the counts tell."""

from __future__ import annotations

import asyncio
import fcntl
import logging
from collections.abc import Sequence
from pathlib import Path

import pytest
from paceline.cache.blocks import CorruptRecordError, make_key, seal, unseal
from paceline.cache.folder import ABOUT_FILE, SUFFIX, Folder
from paceline.cache.segments import LOOK_S, REST_S, Segments
from paceline.cache.store import Index, RecordLocation, Store

from tests.waiting import PATIENCE_S, bounded, until

BUDGET = 1 << 20
KEYS = [make_key(bytes([number]) * 32, b"layout") for number in range(5)]
PAYLOADS = [b"state of " + key for key in KEYS]
RECORDS = [seal(key, [payload]) for key, payload in zip(KEYS, PAYLOADS, strict=True)]


class Clock:
    """Monotonic seconds that pass when a test says so."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


class KnownIndex:
    """An index in this process."""

    def __init__(self) -> None:
        self.places: dict[bytes, RecordLocation] = {}

    async def find(self, keys: Sequence[bytes]) -> list[RecordLocation | None]:
        return [self.places.get(key) for key in keys]

    async def note(self, places: dict[bytes, RecordLocation]) -> None:
        self.places |= places

    async def forget(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            self.places.pop(key, None)


def store(
    *paths: Path, index: Index | None = None, clock: Clock | None = None, waiting_bytes: int = BUDGET
) -> Segments:
    folders = [Folder(path, budget_bytes=BUDGET) for path in paths]
    return Segments(folders, index=index, clock=clock or Clock(), waiting_bytes=waiting_bytes, limit_s=PATIENCE_S)


async def held(tier: Store) -> list[bytes | None]:
    """The payloads that it has."""
    found = await tier.fetch(KEYS)
    return [None if record is None else bytes(unseal(key, record)) for key, record in zip(KEYS, found, strict=True)]


def damage(path: Path) -> None:
    """Change a letter of the payloads in a folder's one segment."""
    (segment,) = path.glob(f"*{SUFFIX}")
    segment.write_bytes(segment.read_bytes().replace(b"state", b"stale"))


async def test_what_is_kept_is_there_after_a_restart_in_whichever_folder(tmp_path: Path) -> None:
    paths = [tmp_path / "fast", tmp_path / "large"]
    before = store(*paths)
    for key, record in zip(KEYS[:4], RECORDS, strict=False):
        assert await before.keep(key, record, None)
    assert await before.match_prefix(KEYS) == 4
    assert await held(before) == [*PAYLOADS[:4], None]
    assert (before.counts.kept, before.counts.hits, before.counts.misses) == (4, 4, 1)
    await before.close()
    assert all(list(path.glob(f"*{SUFFIX}")) for path in paths)

    after = store(*paths)
    await after.look()
    assert await after.match_prefix(KEYS) == 4
    assert await held(after) == [*PAYLOADS[:4], None]
    await after.close()


async def test_processes_find_each_others_records_at_once_by_an_index(tmp_path: Path) -> None:
    index = KnownIndex()
    one, other = store(tmp_path, index=index), store(tmp_path, index=index)
    await other.look()
    await one.keep(KEYS[0], RECORDS[0], None)
    await other.keep(KEYS[1], RECORDS[1], KEYS[0])
    assert [await one.match_prefix(KEYS), await other.match_prefix(KEYS)] == [2, 2]
    assert await held(one) == await held(other) == [*PAYLOADS[:2], None, None, None]

    index.places[KEYS[2]] = RecordLocation(index.places[KEYS[0]].folder, 7, 64, 100)  # a hint that is wrong
    index.places[KEYS[3]] = elsewhere = RecordLocation(1, 7, 64, 100)  # another machine's folder
    assert await one.match_prefix(KEYS) == 3
    assert (await held(one))[2:] == [None, None, None]
    assert index.places.keys() == {*KEYS[:2], KEYS[3]}
    assert index.places[KEYS[3]] == elsewhere
    for tier in (one, other):
        await tier.close()

    index.places.clear()
    again = store(tmp_path, index=index)
    await again.look()
    assert index.places.keys() == set(KEYS[:2]), "an index that was lost learns again what there is"
    await again.close()


async def test_without_an_index_others_records_are_found_before_long(tmp_path: Path) -> None:
    clock = Clock()
    one, other = store(tmp_path), store(tmp_path, clock=clock)
    await other.look()
    await one.keep(KEYS[0], RECORDS[0], None)

    async def found() -> bool:
        clock.now += LOOK_S
        return await other.match_prefix(KEYS) == 1

    await until(found, "the other's record")
    for tier in (one, other):
        await tier.close()


async def test_a_damaged_record_is_told_by_its_reader_and_dropped(tmp_path: Path) -> None:
    tier = store(tmp_path)
    await tier.keep(KEYS[0], RECORDS[0], None)
    damage(tmp_path)
    with pytest.raises(CorruptRecordError):
        await held(tier)
    await tier.drop(KEYS[:1])
    assert await tier.match_prefix(KEYS) == 0
    assert await tier.keep(KEYS[0], RECORDS[0], None)
    assert (await held(tier))[0] == PAYLOADS[0]
    await tier.close()


async def test_a_folder_that_fails_is_told_once_and_left_alone_for_a_while(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / ABOUT_FILE).write_text("{}")
    clock = Clock()
    tier = store(tmp_path, clock=clock)
    with caplog.at_level(logging.WARNING):
        assert not await tier.keep(KEYS[0], RECORDS[0], None)
        assert not await tier.keep(KEYS[0], RECORDS[0], None)
        assert await held(tier) == [None] * 5
    assert len(caplog.messages) == 1
    assert "expected schema 1, got b'{}'; name another folder or empty it" in caplog.text
    assert (tier.counts.refused, tier.counts.misses) == (1, 5)
    assert tier.counts.failed >= 1  # a look may have failed beside it

    (tmp_path / ABOUT_FILE).unlink()
    clock.now += REST_S
    assert await tier.keep(KEYS[0], RECORDS[0], None)
    await tier.close()


async def test_what_has_no_room_to_wait_is_refused_at_once(tmp_path: Path) -> None:
    tier = store(tmp_path, waiting_bytes=1)
    await tier.look()
    with (tmp_path / ABOUT_FILE).open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # so the first has to wait
        first = asyncio.create_task(tier.keep(KEYS[0], RECORDS[0], None))
        await asyncio.sleep(0)
        assert not await bounded(tier.keep(KEYS[1], RECORDS[1], None))
        assert tier.counts.refused == 1
    await bounded(first)
    assert not await tier.keep(KEYS[2], (bytes(BUDGET),), None), "larger than a segment"
    await tier.close()
