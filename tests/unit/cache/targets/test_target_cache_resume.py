"""A writer killed at any byte resumes, losing only the sample in progress."""

import errno
import shutil
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from paceline.cache.targets import TargetCache, TargetCacheWriter, seal
from paceline.cache.targets import writer as writer_module
from paceline.cache.targets.journal import ENTRY
from paceline.cache.targets.verify import verify
from paceline.common.types.errors import Unavailable

from tests.unit.cache.targets.target_cache_kit import SPEC, deepspec_read, same, sample

LENGTHS = (2, 3, 1)


def begin(folder: Path, **options: Any) -> list[tuple[int, int]]:
    """Write LENGTHS; returns the sizes of shard 0 and the journal after the claim and after each sample."""
    sizes = []
    with TargetCacheWriter(folder, SPEC, **options) as writer:
        for key, length in enumerate(LENGTHS):
            writer.write(sample(key, length))
            sizes.append(sizes_of(folder))
    return [(0, ENTRY.itemsize), *sizes]


def sizes_of(folder: Path) -> tuple[int, int]:
    return (folder / "shard-00000.bin").stat().st_size, (folder / "writer-00000.journal").stat().st_size


def finish(folder: Path, **options: Any) -> int:
    """Resume, write the missing samples and verify the cache. Return how many samples had survived."""
    with TargetCacheWriter(folder, SPEC, **options) as writer:
        num_survivors = len(writer)
        assert [key in writer for key in range(len(LENGTHS))] == [key < num_survivors for key in range(len(LENGTHS))]
        for key in range(num_survivors, len(LENGTHS)):
            writer.write(sample(key, LENGTHS[key]))
    seal(folder)
    cache = TargetCache.open(folder)
    assert verify(cache).intact
    assert all(
        same(*entry_end) for entry_end in zip(cache, (sample(*item) for item in enumerate(LENGTHS)), strict=True)
    )
    assert len(deepspec_read(folder)) == len(LENGTHS)
    return num_survivors


def cut_points(begin: int, end: int) -> list[int]:
    """Return offsets in a range: both ends, their neighbours and some within each part."""
    return sorted({begin, begin + 1, *range(begin + 5, end, 11), end - 1, end})


def test_a_kill_at_any_byte_loses_only_that_sample(tmp_path: Path) -> None:
    states = begin(tmp_path / "whole")
    whole = sizes_of(tmp_path / "whole")
    # A sample's bytes are written first, then its journal entry's. So a kill can only leave these states.
    cuts = []
    for (shard, entries), (next_shard, next_entries) in pairwise(states):
        cuts += [(at, entries) for at in cut_points(shard, next_shard)]
        cuts += [(next_shard, at) for at in cut_points(entries, next_entries)]
    for shard_bytes, journal_bytes in cuts:
        folder = tmp_path / "cut"
        shutil.copytree(tmp_path / "whole", folder)
        for name, size in (("shard-00000.bin", shard_bytes), ("writer-00000.journal", journal_bytes)):
            with (folder / name).open("r+b") as file:
                file.truncate(size)
        assert finish(folder) == sum(journal_bytes >= entry_end for _, entry_end in states[1:]), (
            shard_bytes,
            journal_bytes,
        )
        assert sizes_of(folder) == whole, "partial data was removed"
        shutil.rmtree(folder)


def test_a_kill_before_the_first_claim_is_journalled_starts_afresh(tmp_path: Path) -> None:
    begin(tmp_path)
    for name in ("shard-00000.bin", "writer-00000.journal"):
        with (tmp_path / name).open("r+b") as file:
            file.truncate(0)
    assert finish(tmp_path) == 0


def test_an_interrupted_claim_on_another_root_leaves_a_readable_cache(tmp_path: Path) -> None:
    begin(tmp_path / "main", roots=[tmp_path / "root"])
    (tmp_path / "main/shard-00001.bin").symlink_to(tmp_path / "root/shard-00001.bin")
    assert finish(tmp_path / "main", roots=[tmp_path / "root"]) == len(LENGTHS)


@pytest.mark.parametrize("lost", [0, 1, 2])
def test_pages_lost_by_a_power_failure_lose_their_sample_only(tmp_path: Path, lost: int) -> None:
    states = begin(tmp_path)
    with (tmp_path / "shard-00000.bin").open("r+b") as file:
        file.seek(states[lost][0])
        file.write(b"\0" * 5)
    with TargetCacheWriter(tmp_path, SPEC) as writer:
        assert [key in writer for key in range(3)] == [key != lost for key in range(3)]
        writer.write(sample(lost, LENGTHS[lost]))
    seal(tmp_path)
    cache = TargetCache.open(tmp_path)
    assert verify(cache).intact
    assert all(
        same(*entry_end) for entry_end in zip(cache, (sample(*item) for item in enumerate(LENGTHS)), strict=True)
    )


def test_a_missing_shard_stops_its_writer(tmp_path: Path) -> None:
    begin(tmp_path / "main", roots=[tmp_path / "root"])
    (tmp_path / "root").rename(tmp_path / "unmounted")
    (tmp_path / "root").mkdir()
    for _ in range(2):  # the first attempt must not affect the second
        with pytest.raises(Unavailable, match=r"shard-00000.bin is missing"):
            TargetCacheWriter(tmp_path / "main", SPEC)
    (tmp_path / "root").rmdir()
    (tmp_path / "unmounted").rename(tmp_path / "root")
    assert finish(tmp_path / "main") == len(LENGTHS)


@pytest.mark.parametrize("call", range(6))
def test_a_full_disk_loses_nothing_that_was_written(tmp_path: Path, call: int, monkeypatch: pytest.MonkeyPatch) -> None:
    calls, write = 0, writer_module._write_all

    def failing(file: Any, content: Any) -> None:
        nonlocal calls
        calls += 1
        if calls == call + 1:
            write(file, bytes(memoryview(content))[:3])
            raise OSError(errno.ENOSPC, "no space left")
        write(file, content)

    with TargetCacheWriter(tmp_path, SPEC) as writer:
        writer.write(sample(0, LENGTHS[0]))
        with monkeypatch.context() as patch:
            patch.setattr(writer_module, "_write_all", failing)
            with pytest.raises(OSError, match="no space"):
                writer.write(sample(1, LENGTHS[1]))
        assert 1 not in writer
        for key in (1, 2):
            writer.write(sample(key, LENGTHS[key]))
    assert finish(tmp_path) == len(LENGTHS)


def test_a_sealed_cache_can_be_extended(tmp_path: Path) -> None:
    begin(tmp_path)
    assert seal(tmp_path).samples == 3
    with TargetCacheWriter(tmp_path, SPEC, writer=1) as writer:
        writer.write(sample(3))
        before = TargetCache.open(tmp_path)
        assert len(before) == 3
        assert seal(tmp_path).samples == 4
        assert same(before[2], sample(2, 1)), "an open cache is a snapshot"
    assert same(TargetCache.open(tmp_path)[3], sample(3))
