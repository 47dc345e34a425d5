"""What bench/cache/segments.py has processes of their own do, so that their memory is the store's and not the bench's.

    write FOLDER BUDGET                  keeps records for ever, and says of each that it is kept
    recover FOLDER BUDGET LESS RECORDS   finds so many again, checks them, and collects until they fit a lesser budget

Prints a line of JSON for everything done; ends with its standard input.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import random
import sys
import time
from pathlib import Path

from paceline.cache.blocks import CorruptRecordError, Record, seal, unseal
from paceline.cache.disk_store import DiskStore
from paceline.cache.segment_folder import SegmentFolder

RECORD_BYTES = 4 << 20
AT_ONCE = 8
PATIENCE_S = 600.0
STATE = random.Random(0).randbytes(RECORD_BYTES)  # noqa: S311  # something that doesn't compress


def make_key(number: int) -> bytes:
    """Of the record with that number."""
    return hashlib.sha256(str(number).encode()).digest()


def record_of(number: int) -> Record:
    """Unlike any other: it begins elsewhere in the same bytes."""
    state, start = memoryview(STATE), number % RECORD_BYTES
    return seal(make_key(number), (state[start:], state[:start]))


def tell(**facts: float) -> None:
    """One line for the bench."""
    print(json.dumps(facts), flush=True)


def opened(path: Path, budget_bytes: int) -> tuple[SegmentFolder, DiskStore]:
    """A folder as a store that waits for whatever this machine's disk takes."""
    folder = SegmentFolder(path, budget_bytes=budget_bytes)
    return folder, DiskStore([folder], timeout_s=PATIENCE_S)


async def write(path: Path, budget_bytes: int) -> None:
    """Until somebody kills this process."""
    _, store = opened(path, budget_bytes)
    number, began = 0, time.process_time()
    while await store.put(make_key(number), record_of(number), None):
        number += 1
        tell(kept=number, cpu=time.process_time() - began)


async def recover(path: Path, budget_bytes: int, less_bytes: int, count: int) -> None:
    """After that."""
    folder, store = opened(path, budget_bytes)
    start = time.perf_counter()
    await store.scan()
    tell(seconds=time.perf_counter() - start, found=len(folder.locations))

    start, began = time.perf_counter(), time.process_time()
    tell(whole=await whole(store, count), seconds=time.perf_counter() - start, cpu=time.process_time() - began)
    await store.close()

    folder, store = opened(path, less_bytes)
    start = time.perf_counter()
    await store.scan()
    left = sum(make_key(number) in folder.locations for number in range(count))
    tell(seconds=time.perf_counter() - start, left=left, whole=await whole(store, count))
    await store.close()


async def whole(store: DiskStore, count: int) -> int:
    """How many of the first records come back as they were."""
    out = 0
    for first in range(0, count, AT_ONCE):
        keys = [make_key(number) for number in range(first, min(first + AT_ONCE, count))]
        for key, record in zip(keys, await store.fetch(keys), strict=True):
            try:
                out += record is not None and len(unseal(key, record)) == RECORD_BYTES
            except CorruptRecordError:
                continue
    return out


if __name__ == "__main__":
    task, folder_name, size, *rest = sys.argv[1:]
    if task == "write":
        asyncio.run(write(Path(folder_name), int(size)))
    else:
        asyncio.run(recover(Path(folder_name), int(size), *map(int, rest)))
    sys.stdin.read()
