"""The subprocesses of ``bench segments``. They are separate so that their memory use is the store's alone.

    write FOLDER BUDGET                      writes records until it is killed, and acknowledges each one
    recover FOLDER BUDGET GC_BUDGET RECORDS  rebuilds the index, verifies the records, and collects down to GC_BUDGET

Each result is one line of JSON. A process exits when its standard input closes.
"""

import asyncio
import hashlib
import json
import random
import sys
import time
from contextlib import suppress
from itertools import compress
from pathlib import Path

from paceline.cache.prefixes.arena import Arena
from paceline.cache.prefixes.blocks import CorruptRecordError
from paceline.cache.prefixes.disk_store import DiskStore
from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.segment_folder import SegmentFolder

from bench.lib.progress import track

RECORD_BYTES = 4 << 20
FETCH_BATCH = 8
DISK_TIMEOUT_S = 600.0  # long enough for any disk
PAYLOAD = random.Random(0).randbytes(RECORD_BYTES)  # noqa: S311  # incompressible data
ARENA = Arena.private(0)


def make_key(number: int) -> bytes:
    return hashlib.sha256(str(number).encode()).digest()


def allocate_record(number: int) -> Record:
    record = ARENA.allocate(make_key(number), RECORD_BYTES)
    assert record is not None, "only a few records exist at a time"
    return record


def make_record(number: int) -> Record:
    """Return ``PAYLOAD`` rotated by ``number`` bytes, so that every record differs."""
    payload = memoryview(PAYLOAD)
    start = number % RECORD_BYTES
    record = allocate_record(number)
    record.payload[: RECORD_BYTES - start] = payload[start:]
    record.payload[RECORD_BYTES - start :] = payload[:start]
    record.seal()
    return record


def report(**figures: float) -> None:
    print(json.dumps(figures), flush=True)


def open_store(path: Path, budget_bytes: int) -> tuple[SegmentFolder, DiskStore]:
    folder = SegmentFolder(path, budget_bytes=budget_bytes)
    return folder, DiskStore([folder], timeout_s=DISK_TIMEOUT_S)


async def write(path: Path, budget_bytes: int) -> None:
    _, store = open_store(path, budget_bytes)
    num_written = 0
    cpu_started = time.process_time()
    while all(await store.put([make_record(num_written)])):
        num_written += 1
        report(written=num_written, cpu_s=time.process_time() - cpu_started)
    raise SystemExit(f"the store refused record {num_written}")


async def recover(path: Path, budget_bytes: int, gc_budget_bytes: int, num_records: int) -> None:
    folder, store = open_store(path, budget_bytes)
    started = time.perf_counter()
    await store.scan()
    report(seconds=time.perf_counter() - started, found=len(folder.locations))

    started = time.perf_counter()
    cpu_started = time.process_time()
    num_intact = await count_intact(store, num_records)
    report(intact=num_intact, seconds=time.perf_counter() - started, cpu_s=time.process_time() - cpu_started)
    await store.close()

    folder, store = open_store(path, gc_budget_bytes)
    started = time.perf_counter()
    await store.scan()
    num_remaining = sum(make_key(number) in folder.locations for number in range(num_records))
    gc_s = time.perf_counter() - started
    report(seconds=gc_s, remaining=num_remaining, intact=await count_intact(store, num_records))
    await store.close()


async def count_intact(store: DiskStore, num_records: int) -> int:
    """Return how many of the first ``num_records`` records can be read and have a valid checksum."""
    num_intact = 0
    for first in track(range(0, num_records, FETCH_BATCH), "batches verified"):
        records = [allocate_record(number) for number in range(first, min(first + FETCH_BATCH, num_records))]
        for record in compress(records, await store.fetch(records)):
            with suppress(CorruptRecordError):
                record.verify()
                num_intact += 1
    return num_intact


if __name__ == "__main__":
    task, folder_name, budget, *rest = sys.argv[1:]
    if task == "write":
        asyncio.run(write(Path(folder_name), int(budget)))
    else:
        asyncio.run(recover(Path(folder_name), int(budget), *map(int, rest)))
    sys.stdin.read()
