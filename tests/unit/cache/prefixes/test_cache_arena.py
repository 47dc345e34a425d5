"""The arena reuses memory, but never while a view exists."""

import ctypes
import mmap
import random
import re
import sys
import threading
from itertools import groupby
from pathlib import Path

import numpy as np
import pytest
from paceline.cache.prefixes.arena import Arena
from paceline.cache.prefixes.record import PAGE_BYTES, PAYLOAD_OFFSET, Record
from paceline.cache.prefixes.segment_folder import SUFFIX, SegmentFolder

KEY = b"k" * 32


def allocate(arena: Arena, num_pages: int) -> Record | None:
    return arena.allocate(KEY, num_pages * PAGE_BYTES - PAYLOAD_OFFSET)


def pages_of(record: Record) -> range:
    first = record.payload_offset // PAGE_BYTES
    return range(first, first + len(record.pages) // PAGE_BYTES)


@pytest.mark.parametrize("seed", range(8))
def test_records_never_overlap_or_straddle_regions_and_fail_only_without_room(seed: int) -> None:
    rng, num_pages, region_pages = random.Random(seed), 70, 16
    arena = Arena(mmap.mmap(-1, num_pages * PAGE_BYTES + 100), region_pages * PAGE_BYTES)
    held: dict[range, tuple[memoryview, bytes]] = {}  # only a view, without its record
    for _ in range(500):
        if held and rng.random() < 0.4:
            pages = rng.choice(list(held))
            assert bytes(held[pages][0]) == held.pop(pages)[1]
            continue
        taken = {page for pages in held for page in pages}
        runs = groupby(range(num_pages), lambda page: (page in taken, page // region_pages))  # noqa: B023
        longest = max((len(list(run)) for (is_taken, _), run in runs if not is_taken), default=0)
        size = rng.randint(1, 9)
        record = allocate(arena, size)
        assert (record is not None) == (size <= longest), "free neighbours coalesce"
        if record is not None:
            pages = pages_of(record)
            assert taken.isdisjoint(pages)
            assert pages[0] // region_pages == pages[-1] // region_pages
            assert ctypes.addressof(ctypes.c_char.from_buffer(record.pages)) % PAGE_BYTES == 0
            record.payload[:] = rng.randbytes(len(record.payload))
            held[pages] = record.payload, bytes(record.payload)
            del record
    held.clear()
    regions = [allocate(arena, size) for size in (16, 16, 16, 16, 6)]
    assert None not in regions
    assert allocate(arena, 1) is None


@pytest.mark.parametrize(
    "view",
    [lambda payload: payload[5:9], lambda payload: np.frombuffer(payload, np.uint8)[5:9]],
    ids=["slice", "array"],
)
def test_memory_is_used_again_once_its_last_view_is_gone_in_any_thread(view) -> None:
    arena = Arena(mmap.mmap(-1, 3 * PAGE_BYTES))
    views = [view(allocate(arena, 3).payload)]
    assert allocate(arena, 1) is None
    late = threading.Thread(target=views.clear)
    late.start()
    late.join()
    assert allocate(arena, 3) is not None


def test_freed_memory_is_preferred_to_untouched_memory() -> None:
    arena = Arena.private(1 << 30)
    held = [allocate(arena, 2) for _ in range(4)]
    for number in range(50):
        held[number % 4] = allocate(arena, 2)
        assert pages_of(held[number % 4]).stop <= 10


def test_another_mapping_of_the_file_finds_a_payload_at_its_offset(tmp_path: Path) -> None:
    (path := tmp_path / "arena").write_bytes(bytes(4 * PAGE_BYTES))
    arena = Arena.shared(str(path), populate=True)
    records = [arena.allocate(KEY, 5) for _ in range(2)]
    for record, payload in zip(records, (b"first", b"other"), strict=True):
        record.payload[:] = payload
    assert [path.read_bytes()[record.payload_offset :][:5] for record in records] == [b"first", b"other"]


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_a_core_dump_leaves_the_arena_out(tmp_path: Path) -> None:
    (path := tmp_path / "arena").write_bytes(bytes(PAGE_BYTES))
    _arena = Arena.shared(str(path), populate=False)
    flags = re.search(rf"{re.escape(str(path))}\n.*?VmFlags:([^\n]*)", Path("/proc/self/smaps").read_text(), re.DOTALL)
    assert "dd" in flags[1].split()


@pytest.mark.parametrize("is_from_store", [False, True])
def test_a_file_holds_no_bytes_of_the_record_that_had_the_memory_before(tmp_path: Path, is_from_store: bool) -> None:
    arena = Arena(mmap.mmap(-1, PAGE_BYTES))
    allocate(arena, 1).pages[:] = b"secret.." * (PAGE_BYTES // 8)
    record = arena.allocate(KEY, len(b"state"))
    if is_from_store:
        record.data[:] = Record.of(KEY, b"state").data
        record.verify()
    else:
        record.payload[:] = b"state"
    record.seal()
    folder = SegmentFolder(tmp_path, budget_bytes=1 << 20)
    assert folder.append(record)
    folder.close()
    (segment,) = tmp_path.glob(f"*{SUFFIX}")
    assert segment.read_bytes()[PAYLOAD_OFFSET:] == b"state".ljust(PAGE_BYTES - PAYLOAD_OFFSET, b"\0")
    assert b"secret" not in segment.read_bytes()
