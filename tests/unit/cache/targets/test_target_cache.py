"""Target caches round-trip through our reader and through an independent one."""

import json
import pickle
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from paceline.cache.targets import CacheSpec, CorruptSample, TargetCache, TargetCacheWriter, seal
from paceline.cache.targets.verify import verify
from paceline.common.types.errors import InvalidRequest, Unavailable, Unsupported

from tests.unit.cache.targets.target_cache_kit import HIDDEN, LAYERS, SPEC, deepspec_read, same, sample


def write(folder: Path, lengths: list[int], **options: object) -> None:
    with TargetCacheWriter(folder, SPEC, **options) as writer:  # type: ignore[arg-type]
        for key, length in enumerate(lengths):
            writer.write(sample(key, length))
    seal(folder)


def intact_keys(cache: TargetCache, lost: list[CorruptSample]) -> list[int]:
    keys = []
    for sample_id in range(len(cache)):
        try:
            keys.append(cache[sample_id].key)
        except CorruptSample as error:
            lost.append(error)
    return keys


@st.composite
def caches(draw: st.DrawFn) -> tuple[CacheSpec, list[int], int, dict[str, Any]]:
    """Draw a spec, sample lengths, a number of writers and their options."""
    layers = tuple(sorted(draw(st.sets(st.integers(-1, 6), min_size=1, max_size=4))))
    lengths = draw(st.lists(st.integers(1, 9), min_size=1, max_size=12))
    options = {"shard_bytes": draw(st.integers(1, 2000)), "roots": ["root0", "root1"][: draw(st.integers(0, 2))]}
    return CacheSpec(layers, draw(st.integers(1, 5)), "tiny/target"), lengths, draw(st.integers(1, 3)), options


@settings(max_examples=40)
@given(caches())
def test_both_readers_read_what_the_writers_wrote(
    tmp_path_factory: pytest.TempPathFactory, drawn: tuple[CacheSpec, list[int], int, dict[str, Any]]
) -> None:
    spec, lengths, writers, options = drawn
    base = tmp_path_factory.mktemp("cache")
    options = {**options, "roots": [base / name for name in options["roots"]]}
    expected = [sample(key, length, spec=spec) for key, length in enumerate(lengths)]
    opened = [TargetCacheWriter(base / "main", spec, writer=i, **options) for i in range(writers)]
    for item in expected:
        opened[item.key % writers].write(item)
    for writer in opened:
        writer.close()
    assert seal(base / "main").samples == len(expected)
    cache = TargetCache.open(base / "main")
    assert [item.sample_id for item in cache] == list(range(len(expected)))
    assert all(same(*pair) for pair in zip(cache, expected, strict=True))
    assert verify(cache).intact
    for parts, item in zip(deepspec_read(base / "main"), expected, strict=True):
        assert all(np.array_equal(a, b) for a, b in zip(parts, item.parts, strict=True))


def test_the_manifest_records_provenance(tmp_path: Path) -> None:
    write(tmp_path / "cache", [3])
    manifest = json.loads((tmp_path / "cache/manifest.json").read_text())
    expected = {
        "target_model_name_or_path": "tiny/target", "source_jsonl_paths": ["prompts.jsonl"], "chat_template": "tiny",
        "max_length": 0, "min_loss_tokens": 0, "project_name": None, "exp_name": None, "git_sha": "",
        "target_layer_ids": list(LAYERS), "hidden_size": HIDDEN,
    }  # fmt: skip
    assert {key: manifest[key] for key in expected} == expected
    cache = TargetCache.open(tmp_path / "cache")
    assert cache.manifest.target_model == "tiny/target"
    assert cache.manifest.target_layer_ids == LAYERS


def test_a_deepspec_cache_without_checksums_is_readable(tmp_path: Path) -> None:
    write(tmp_path / "cache", [3, 1])
    for ours in (tmp_path / "cache").iterdir():
        if ours.name not in ("manifest.json", "samples.idx") and not ours.name.startswith("shard-"):
            ours.unlink()
    cache = TargetCache.open(tmp_path / "cache")
    assert not cache.has_checksums
    assert all(same(*pair) for pair in zip(cache, [sample(0, 3), sample(1, 1)], strict=True))


def test_moved_shards_are_found_in_extra_folders(tmp_path: Path) -> None:
    write(tmp_path / "cache", [3, 3, 3], shard_bytes=1, roots=[tmp_path / "a", tmp_path / "b"])
    (tmp_path / "b").rename(tmp_path / "moved")
    cache = TargetCache.open(tmp_path / "cache")
    with pytest.raises(CorruptSample, match=r"sample 1 in shard-00001.bin: shard: cannot be read"):
        cache[1]
    assert same(cache[2], sample(2))
    assert [fault.name for fault in verify(cache).shards] == ["shard-00001.bin"]
    assert same(TargetCache.open(tmp_path / "cache", tmp_path / "moved")[1], sample(1))


@pytest.mark.parametrize("part", range(5))
def test_a_flipped_bit_is_reported_and_loses_one_sample(tmp_path: Path, part: int) -> None:
    write(tmp_path, [4, 5, 6])
    offset = int.from_bytes((tmp_path / "samples.idx").read_bytes()[56 + 16 + 8 * part :][:8], "little")
    with (tmp_path / "shard-00000.bin").open("r+b") as shard:
        shard.seek(offset)
        byte = shard.read(1)[0]
        shard.seek(offset)
        shard.write(bytes([byte ^ 4]))
    cache = TargetCache.open(tmp_path)
    lost: list[CorruptSample] = []
    assert intact_keys(cache, lost) == [0, 2]
    name = ("input_ids", "attention_mask", "loss_mask", "target_hidden_states", "target_last_hidden_states")[part]
    report = verify(TargetCache.open(tmp_path))
    for found in (*lost, *report.corrupt):
        assert (found.sample_id, found.shard, found.part) == (1, "shard-00000.bin", name)
    assert len(lost) == len(report.corrupt) == 1
    assert len(list(TargetCache.open(tmp_path, check=False))) == 3, "corruption goes unnoticed without checks"


def test_a_corrupt_index_record_is_reported(tmp_path: Path) -> None:
    write(tmp_path, [4, 5, 6])
    index = bytearray((tmp_path / "samples.idx").read_bytes())
    index[56 + 16] ^= 2  # the second sample's input_ids
    (tmp_path / "samples.idx").write_bytes(index)
    lost: list[CorruptSample] = []
    assert intact_keys(TargetCache.open(tmp_path), lost) == [0, 2]
    assert [(error.sample_id, error.part) for error in lost] == [(1, "index")]


def test_a_truncated_shard_loses_the_samples_beyond_its_end(tmp_path: Path) -> None:
    write(tmp_path, [4, 5, 6])
    shard = tmp_path / "shard-00000.bin"
    with shard.open("r+b") as file:
        file.truncate(shard.stat().st_size - 1)
    for check in (True, False):
        report = verify(TargetCache.open(tmp_path, check=check))
        assert [(error.sample_id, error.part) for error in report.corrupt] == [(2, "target_last_hidden_states")]
        assert [fault.name for fault in report.shards] == ["shard-00000.bin"]
        assert not report.intact


def test_a_reader_is_picklable(tmp_path: Path) -> None:
    write(tmp_path, [2, 3])
    cache = TargetCache.open(tmp_path)
    assert same(pickle.loads(pickle.dumps(cache))[1], cache[-1])
    with pytest.raises(IndexError):
        cache[2]


def test_an_invalid_cache_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match=r"a folder with manifest.json"):
        TargetCache.open(tmp_path)
    write(tmp_path / "cache", [2, 3])
    manifest = json.loads((tmp_path / "cache/manifest.json").read_text())
    for change, error, field in (
        ({"version": 3}, InvalidRequest, "expected format version 2, got 3"),
        ({"hidden_dtype": "float8_e4m3fn"}, Unsupported, "hidden_dtype"),
        ({"num_shards": 2}, InvalidRequest, "num_shards"),
        ({"num_samples": 3}, InvalidRequest, "samples.idx"),
        ({"target_layer_ids": [3, 1]}, InvalidRequest, "target_layer_ids"),
        ({"shards": [{"shard_id": 1, "file_name": "x"}]}, InvalidRequest, "shards"),
        ({"shards": [{"shard_id": 0}]}, InvalidRequest, "manifest.json"),
    ):
        (tmp_path / "cache/manifest.json").write_text(json.dumps({**manifest, **change}))
        with pytest.raises(error, match=field):
            TargetCache.open(tmp_path / "cache")
    del manifest["hidden_size"]
    (tmp_path / "cache/manifest.json").write_text(json.dumps(manifest))
    with pytest.raises(InvalidRequest, match="hidden_size: expected a value"):
        TargetCache.open(tmp_path / "cache")


def test_an_unrelated_folder_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "album").mkdir()
    (tmp_path / "album/holiday.jpg").touch()
    for options in ({"folder": tmp_path / "album"}, {"folder": tmp_path / "cache", "roots": [tmp_path / "album"]}):
        with pytest.raises(InvalidRequest, match=r"folder: expected an empty folder.*holiday.jpg"):
            TargetCacheWriter(spec=SPEC, **options)
    write(tmp_path / "one", [1], roots=[tmp_path / "root"])
    with pytest.raises(InvalidRequest, match=r"root: expected a folder of .*two"):
        TargetCacheWriter(tmp_path / "two", SPEC, roots=[tmp_path / "root"])
    with pytest.raises(InvalidRequest, match=r"hidden_size: expected 4, got 5"):
        TargetCacheWriter(tmp_path / "one", CacheSpec(LAYERS, 5, "tiny/target", ("prompts.jsonl",), "tiny"))


def test_a_writer_number_is_exclusive(tmp_path: Path) -> None:
    with TargetCacheWriter(tmp_path, SPEC):
        with pytest.raises(Unavailable, match=r"writer 0 of .* is in use"):
            TargetCacheWriter(tmp_path, SPEC)
        TargetCacheWriter(tmp_path, SPEC, writer=1).close()
    TargetCacheWriter(tmp_path, SPEC).close()


def test_invalid_samples_are_rejected(tmp_path: Path) -> None:
    with TargetCacheWriter(tmp_path, SPEC) as writer:
        writer.write(sample(0))
        other = CacheSpec(LAYERS, HIDDEN + 1, "tiny/target")
        for wrong, field in (
            (sample(0), "key"),
            (sample(1, 0), "input_ids"),
            (sample(1, spec=other), "target_hidden_states"),
        ):
            with pytest.raises(InvalidRequest, match=field):
                writer.write(wrong)
        assert len(writer) == 1


def test_sparse_keys_keep_their_order(tmp_path: Path) -> None:
    with TargetCacheWriter(tmp_path, SPEC) as one, TargetCacheWriter(tmp_path, SPEC, writer=1) as two:
        for key in (40, 7):
            one.write(sample(key))
        for key in (12, 7):
            two.write(sample(key))
        sealed = seal(tmp_path)  # while both are open
    assert (sealed.samples, sealed.repeated, sealed.tokens, sealed.shards) == (3, 1, 9, 2)
    assert [(item.sample_id, item.key) for item in TargetCache.open(tmp_path)] == [(0, 7), (1, 12), (2, 40)]


def test_sealing_without_samples_fails(tmp_path: Path) -> None:
    with pytest.raises(InvalidRequest, match=r"paceline-cache.json"):
        seal(tmp_path)
    TargetCacheWriter(tmp_path / "cache", SPEC).close()
    with pytest.raises(InvalidRequest, match="at least one sample"):
        seal(tmp_path / "cache")
