"""The disk tier always returns and counts the outcome, whatever disks and other processes do."""

import asyncio
import fcntl
import logging
import math
from collections.abc import Sequence
from pathlib import Path

import pytest
from paceline.cache.prefixes.blocks import CorruptRecordError, make_key
from paceline.cache.prefixes.disk_store import BACKOFF_S, MAX_INDEX_BATCH, SCAN_INTERVAL_S, DiskStore
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.segment_folder import METADATA_FILE, SUFFIX, SegmentFolder
from paceline.cache.prefixes.store import Index, RecordLocation, Store

from tests.support.waiting import PATIENCE_S, bounded, until
from tests.unit.cache.prefixes.store_kit import fetch, put

BUDGET = 1 << 20
KEYS = [make_key(bytes([number]) * 32, b"layout") for number in range(5)]
PAYLOADS = [b"state of " + key for key in KEYS]
RECORDS = [Record.of(key, payload) for key, payload in zip(KEYS, PAYLOADS, strict=True)]


class Clock:
    """A manually advanced clock."""

    def __init__(self) -> None:
        self.now = 0.0

    def __call__(self) -> float:
        return self.now


class FakeIndex:
    def __init__(self) -> None:
        self.locations: dict[bytes, RecordLocation] = {}
        self.batch_sizes: list[int] = []

    async def find(self, keys: Sequence[bytes]) -> list[RecordLocation | None]:
        return [self.locations.get(key) for key in keys]

    async def publish(self, locations: dict[bytes, RecordLocation]) -> None:
        self.locations |= locations
        self.batch_sizes.append(len(locations))

    async def retract(self, keys: Sequence[bytes]) -> None:
        for key in keys:
            self.locations.pop(key, None)


def store(
    *paths: Path, index: Index | None = None, clock: Clock | None = None, max_queued_write_bytes: int = BUDGET
) -> DiskStore:
    folders = [SegmentFolder(path, budget_bytes=BUDGET) for path in paths]
    return DiskStore(
        folders,
        index=index,
        clock=clock or Clock(),
        max_queued_write_bytes=max_queued_write_bytes,
        timeout_s=PATIENCE_S,
    )


async def fetch_payloads(tier: Store) -> list[bytes | None]:
    """Return the stored payload of each key."""
    return await fetch(tier, KEYS, len(PAYLOADS[0]))


def corrupt(path: Path) -> None:
    """Corrupt the payloads in a folder's only segment."""
    (segment,) = path.glob(f"*{SUFFIX}")
    segment.write_bytes(segment.read_bytes().replace(b"state", b"stale"))


async def test_records_in_all_folders_survive_a_restart(tmp_path: Path) -> None:
    paths = [tmp_path / "fast", tmp_path / "large"]
    before = store(*paths)
    for record in RECORDS[:4]:
        assert await before.put([record]) == [True]
    assert sum(await before.contains(KEYS)) == 4
    assert await fetch_payloads(before) == [*PAYLOADS[:4], None]
    assert (before.counts.stored, before.counts.hits, before.counts.misses) == (4, 4, 1)
    await before.close()
    assert all(list(path.glob(f"*{SUFFIX}")) for path in paths)

    after = store(*paths)
    await after.scan()
    assert sum(await after.contains(KEYS)) == 4
    assert await fetch_payloads(after) == [*PAYLOADS[:4], None]
    await after.close()


async def test_the_index_shares_records_between_processes_immediately(tmp_path: Path) -> None:
    index = FakeIndex()
    one, other = store(tmp_path, index=index), store(tmp_path, index=index)
    await other.scan()
    await put(one, KEYS[0], PAYLOADS[0])
    await put(other, KEYS[1], PAYLOADS[1])
    assert [sum(await one.contains(KEYS)), sum(await other.contains(KEYS))] == [2, 2]
    assert await fetch_payloads(one) == await fetch_payloads(other) == [*PAYLOADS[:2], None, None, None]

    index.locations[KEYS[2]] = RecordLocation(index.locations[KEYS[0]].folder, 7, 64, 100)  # a stale hint
    index.locations[KEYS[3]] = elsewhere = RecordLocation(1, 7, 64, 100)  # another machine's folder
    assert sum(await one.contains(KEYS)) == 3
    assert (await fetch_payloads(one))[2:] == [None, None, None]
    assert index.locations.keys() == {*KEYS[:2], KEYS[3]}
    assert index.locations[KEYS[3]] == elsewhere
    for tier in (one, other):
        await tier.close()

    index.locations.clear()
    again = store(tmp_path, index=index)
    await again.scan()
    assert index.locations.keys() == set(KEYS[:2]), "a lost index is repopulated"
    await again.close()


async def test_without_an_index_a_periodic_scan_finds_other_records(tmp_path: Path) -> None:
    clock = Clock()
    one, other = store(tmp_path), store(tmp_path, clock=clock)
    await other.scan()
    await put(one, KEYS[0], PAYLOADS[0])

    async def found() -> bool:
        clock.now += SCAN_INTERVAL_S
        return sum(await other.contains(KEYS)) == 1

    await until(found, "the other's record")
    for tier in (one, other):
        await tier.close()


async def test_a_corrupt_record_is_detected_and_dropped(tmp_path: Path) -> None:
    tier = store(tmp_path)
    await put(tier, KEYS[0], PAYLOADS[0])
    corrupt(tmp_path)
    with pytest.raises(CorruptRecordError):
        await fetch_payloads(tier)
    await tier.delete(KEYS[:1])
    assert sum(await tier.contains(KEYS)) == 0
    assert await put(tier, KEYS[0], PAYLOADS[0])
    assert (await fetch_payloads(tier))[0] == PAYLOADS[0]
    await tier.close()


async def test_a_batch_reports_each_record(tmp_path: Path) -> None:
    tier = store(tmp_path, max_queued_write_bytes=2 * BUDGET)
    assert await tier.put(RECORDS[:1]) == [True]
    assert await tier.put([RECORDS[0], Record.of(KEYS[1], bytes(BUDGET)), RECORDS[2]]) == [True, False, True]
    assert await fetch_payloads(tier) == [PAYLOADS[0], None, PAYLOADS[2], None, None]
    assert (tier.counts.stored, tier.counts.rejected) == (2, 1)
    await tier.close()


@pytest.mark.parametrize("difference", [-1, 1, 10_000])
async def test_a_record_of_another_length_is_a_miss_and_can_be_replaced(tmp_path: Path, difference: int) -> None:
    tier = store(tmp_path)
    assert await put(tier, KEYS[0], bytes(len(PAYLOADS[0]) + difference))
    assert await put(tier, KEYS[1], PAYLOADS[1])
    assert (await fetch_payloads(tier))[:2] == [None, PAYLOADS[1]]
    await tier.scan()  # queues behind the removal
    assert await put(tier, KEYS[0], PAYLOADS[0])
    assert (await fetch_payloads(tier))[:2] == PAYLOADS[:2]
    await tier.close()


async def test_a_failing_folder_is_logged_once_and_backs_off(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / METADATA_FILE).write_text("{}")
    clock = Clock()
    tier = store(tmp_path, clock=clock)
    with caplog.at_level(logging.WARNING):
        assert not await put(tier, KEYS[0], PAYLOADS[0])
        assert not await put(tier, KEYS[0], PAYLOADS[0])
        assert await fetch_payloads(tier) == [None] * 5
    assert len(caplog.messages) == 1
    assert "expected schema 1, got b'{}'; use another folder or empty this one" in caplog.text
    assert (tier.counts.rejected, tier.counts.misses) == (1, 5)
    assert tier.counts.failed >= 1  # a scan may have failed too

    (tmp_path / METADATA_FILE).unlink()
    clock.now += BACKOFF_S
    assert await put(tier, KEYS[0], PAYLOADS[0])
    await tier.close()


async def test_a_full_write_queue_rejects_immediately(tmp_path: Path) -> None:
    tier = store(tmp_path, max_queued_write_bytes=1)
    await tier.scan()
    with (tmp_path / METADATA_FILE).open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # blocks the first write
        first = asyncio.create_task(put(tier, KEYS[0], PAYLOADS[0]))
        await asyncio.sleep(0)
        assert not await bounded(put(tier, KEYS[1], PAYLOADS[1]))
        assert tier.counts.rejected == 1
    await bounded(first)
    assert not await put(tier, KEYS[2], bytes(BUDGET)), "larger than a segment"
    await tier.close()


async def test_recovery_publishes_in_bounded_batches(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    folder = SegmentFolder(tmp_path, budget_bytes=1 << 30)
    for number in range(MAX_INDEX_BATCH + 1):
        folder.append(Record.of(number.to_bytes(32), PAYLOADS[0]))
    folder.close()
    index = FakeIndex()
    tier = DiskStore([SegmentFolder(tmp_path, budget_bytes=1 << 30)], index=index, timeout_s=PATIENCE_S)
    with caplog.at_level(logging.INFO):
        await tier.scan()
        await tier.scan()
    await tier.close()
    assert index.batch_sizes == [MAX_INDEX_BATCH, 1]
    assert caplog.messages == [f"cache: recovered {MAX_INDEX_BATCH + 1} records from {tmp_path}"]


async def test_folders_recover_concurrently(tmp_path: Path) -> None:
    paths = [tmp_path / "first", tmp_path / "second"]
    before = store(*paths)
    for record in RECORDS:
        await before.put([record])
    await before.close()
    both_publishing = asyncio.Barrier(len(paths))

    class WaitingIndex(FakeIndex):
        async def publish(self, locations: dict[bytes, RecordLocation]) -> None:
            await both_publishing.wait()

    after = store(*paths, index=WaitingIndex())
    await bounded(after.scan())
    assert await fetch_payloads(after) == PAYLOADS
    await after.close()


async def test_the_state_reports_a_folder_that_has_shrunk(tmp_path):
    folder = SegmentFolder(tmp_path, budget_bytes=64 << 20)
    folder._limit_budget(16 << 20)
    store = DiskStore([folder])
    folder._regrow_at = math.inf  # or the scan that this starts could restore it first
    assert "is limited to 16 of 64 MiB" in store.state().trouble
    folder._regrow_at = 0.0
    await store.scan()
    assert store.state().trouble == ""
    await store.close()
