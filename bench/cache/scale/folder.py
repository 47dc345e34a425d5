"""Recovery, look-ups, reads and evicting writes of a full segment folder."""

import statistics
from contextlib import closing

import numpy as np
import psutil
from paceline.cache.prefixes.disk_store import DiskStore
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.segment_folder import SegmentFolder

from bench.cache.scale.fill_folder import SEGMENT_RECORDS, FullFolder, fill_folder, make_record
from bench.cache.scale.fixtures import Fixtures
from bench.cache.scale.keys import make_keys
from bench.cache.scale.timing import MAX_RECOVERY_RATIO, SIZE_RATIO, Timings, compare, in_turns
from bench.cache.segments import drop_page_cache
from bench.lib import stats
from bench.lib.progress import track

RECOVERY_ROUNDS = 5
LOOKUP_REPEATS = 300
WRITE_REPEATS = 40
LOOKUP_KEYS = 256
READ_RECORDS = 4
LOOKUP = f"folder look-up of {LOOKUP_KEYS} blocks"
READ = f"folder read of {READ_RECORDS} records"
WRITE = f"folder write of {SEGMENT_RECORDS} records, with one eviction"
EVICTING_WRITE = "the one write among them that lists the folder and evicts"


class FolderProbe(Timings):
    """Times operations on one folder, and checks their results."""

    def __init__(self, filled: FullFolder) -> None:
        super().__init__()
        self.filled = filled
        self.folder = SegmentFolder(filled.path, budget_bytes=filled.budget_bytes)
        self.store = DiskStore([self.folder])
        self.num_wrong = 0
        self._next_number = filled.num_records
        self._rng = np.random.default_rng(0)

    async def look_up(self) -> None:
        keys = make_keys(self._next_number - 1 - self._rng.integers(self.filled.num_records, size=LOOKUP_KEYS))
        with self.measure(LOOKUP):
            self.num_wrong += LOOKUP_KEYS - sum(await self.store.contains(keys))
        records = [Record(key, len(key)) for key in keys[:READ_RECORDS]]
        with self.measure(READ):
            self.num_wrong += READ_RECORDS - sum(await self.store.fetch(records))
        self.num_wrong += sum(record.data != make_record(record.key).data for record in records)

    async def write_segment(self) -> None:
        keys = make_keys(range(self._next_number, self._next_number + SEGMENT_RECORDS))
        self._next_number += SEGMENT_RECORDS
        first, *others = map(make_record, keys)
        with self.measure(WRITE):
            with self.measure(EVICTING_WRITE):
                self.num_wrong += not all(await self.store.put([first]))
            for record in others:
                self.num_wrong += not all(await self.store.put([record]))
        self.num_wrong += abs(len(self.folder.locations) - self.filled.num_records)  # still exactly full


async def measure(fixtures: Fixtures) -> bool:
    full = FolderProbe(fixtures.folder)
    tenth = FolderProbe(fill_folder(fixtures.root / "tenth", full.filled.num_segments // SIZE_RATIO))
    for name, filled in (("full size", full.filled), ("a tenth", tenth.filled)):
        print(f"{name}: {filled.num_records:,} records in {filled.num_segments:,} segments")
    num_fds = psutil.Process().num_fds()
    try:
        met = [compare_recovery(full, tenth.filled)]
        await tenth.store.scan()
        for probe in in_turns(full, tenth, WRITE_REPEATS):
            await probe.write_segment()
        for probe in in_turns(full, tenth, LOOKUP_REPEATS):
            await probe.look_up()
        print(f"descriptors held by both folders: {psutil.Process().num_fds() - num_fds}")
    finally:
        await full.store.close()
        await tenth.store.close()
    met += [compare(name, full, tenth) for name in (LOOKUP, READ, WRITE)]
    compare(EVICTING_WRITE, full, tenth, bar=None)
    met.append(
        stats.at_most("records missing, wrong, refused or beyond the capacity", full.num_wrong + tenth.num_wrong, 0)
    )
    return all(met)


def compare_recovery(full: FolderProbe, tenth: FullFolder) -> bool:
    """Recover the full folder once, in parts, and the smaller one after each part. Neither is in the page cache."""
    timings = Timings()
    drop_page_cache(full.filled.path)
    for _ in track(range(RECOVERY_ROUNDS), "recovery rounds"):
        with timings.measure("full"):
            scan(full.folder, -(-full.filled.num_segments // RECOVERY_ROUNDS))
        drop_page_cache(tenth.path)
        with closing(SegmentFolder(tenth.path, budget_bytes=tenth.budget_bytes)) as folder, timings.measure("tenth"):
            scan(folder, tenth.num_segments)
    full.num_wrong += full.filled.num_records - len(full.folder.locations)
    full_s, tenth_s = sum(timings.seconds["full"]), timings.seconds["tenth"]
    print(f"folder recovery, s: {full_s:.3g} at full size, {stats.spread(tenth_s)} at a tenth")
    return stats.goal_at_most(
        "folder recovery, full size / a tenth,", full_s / statistics.fmean(tenth_s), MAX_RECOVERY_RATIO
    )


def scan(folder: SegmentFolder, max_segments: int) -> None:
    """Do the work of ``DiskStore.scan``, which cannot stop halfway."""
    for _ in range(max_segments):
        has_more = folder.scan()
        folder.take_index_updates()
        if not has_more:
            return
