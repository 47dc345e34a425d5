"""The cache of packed weights is bounded, atomic and self-repairing, and a cached start gives the same engine."""

import os
import stat
import uuid

import pytest
import torch
from paceline.common.types.errors import InvalidRequest
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.fake.engine import fake_tokenizer_files
from paceline.engine.loader.storage.weight_cache import WeightCache
from paceline.engine.prepare import TorchOptions, WarmStart
from paceline.engine.torch_engine import TorchEngine

from tests.models.engine_tiny import configs, greedy_slice, plan, random_tokens, tiny_model

DATA = torch.arange(1000).to(torch.uint8)


def open_cache(folder, key="a", version="1", log=None, **limits):
    limits = {"expected_bytes": 1000, "max_bytes": 10_000, **limits}
    return WeightCache(folder, key, version, **limits, log=(log if log is not None else []).append)


def store(folder, key="a", data=DATA, **options):
    cache = open_cache(folder, key, **options)
    cache.put("first", data[:7])
    cache.put("second", data)
    cache.commit({"key": key})


def names(folder):
    return sorted(path.name for path in folder.iterdir())


def test_an_entry_appears_only_when_it_is_complete(tmp_path):
    folder = tmp_path / "packed"
    writer = open_cache(folder)
    writer.put("second", DATA)
    rival = open_cache(folder)
    assert rival.results is None
    rival.put("second", DATA.flip(0))
    rival.commit({"from": "rival"})
    assert names(folder) == ["a.partial"]
    writer.commit({"from": "writer"})
    reader = open_cache(folder)
    assert (reader.results, names(folder)) == ({"from": "writer"}, ["a.weights"])
    assert torch.equal(reader.get("second"), DATA)
    assert reader.get("other") is None
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700


def test_large_tensors_are_stored_whole_and_aligned(tmp_path):
    data = torch.randint(256, (20_000_001,), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))
    store(tmp_path, data=data, max_bytes=1 << 30)
    found = open_cache(tmp_path).get("second")
    assert torch.equal(found, data)
    assert found.data_ptr() % 64 == 0


def test_unfinished_entries_are_removed(tmp_path):
    cache = open_cache(tmp_path)
    cache.put("second", DATA)
    cache.close()
    assert names(tmp_path) == []
    for name in ("a", "b"):  # as a killed process leaves them
        (tmp_path / f"{name}.partial").write_bytes(b"stale")
    store(tmp_path)
    assert names(tmp_path) == ["a.weights"]
    assert torch.equal(open_cache(tmp_path).get("second"), DATA)


def test_any_damage_is_noticed_and_repaired(tmp_path):
    store(tmp_path)
    path = tmp_path / "a.weights"
    original = path.read_bytes()
    flipped = [original[:i] + bytes([original[i] ^ 1]) + original[i + 1 :] for i in range(0, len(original), 7)]
    for content in (*flipped, *(original[:size] for size in (0, 5, 16, 500, len(original) - 1)), original + b"\0"):
        path.write_bytes(content)
        log = []
        store(tmp_path, log=log)
        assert [line.startswith("rebuilding") for line in log] == [True]
        assert path.read_bytes() == original


def test_another_version_replaces_the_entry(tmp_path):
    store(tmp_path)
    store(tmp_path, version="2", data=DATA.flip(0))
    assert names(tmp_path) == ["a.weights"]
    assert torch.equal(open_cache(tmp_path, version="2").get("second"), DATA.flip(0))


def test_the_least_recently_used_entries_are_evicted_and_stay_readable(tmp_path):
    for age, key in enumerate("ab"):
        store(tmp_path, key)
        os.utime(tmp_path / f"{key}.weights", (age, age))
    in_use = open_cache(tmp_path, "a")
    store(tmp_path, "c", max_bytes=3000)
    assert names(tmp_path) == ["a.weights", "c.weights"]
    store(tmp_path, "d", max_bytes=1500)
    assert names(tmp_path) == ["d.weights"]
    assert torch.equal(in_use.get("second"), DATA)


@pytest.mark.parametrize(
    ("limits", "message"),
    [
        ({"expected_bytes": 10_001}, "exceed engine.weight_cache_bytes"),
        ({"expected_bytes": 1 << 60, "max_bytes": 1 << 61}, "free"),
    ],
)
def test_what_does_not_fit_is_not_cached_and_evicts_nothing(limits, message, tmp_path):
    store(tmp_path)
    log = []
    store(tmp_path, "b", log=log, **limits)
    assert [message in line for line in log] == [True]
    assert names(tmp_path) == ["a.weights"]


def test_a_limit_of_zero_disables_the_cache(tmp_path):
    store(tmp_path / "packed", max_bytes=0)
    assert names(tmp_path) == []


def save_model(family, folder):
    model = tiny_model(configs()[family], torch.bfloat16)
    model.config._unique = uuid.uuid4().hex  # the cache folder is shared, for its compiled kernels
    model.save_pretrained(folder)
    for name, content in fake_tokenizer_files().items():
        (folder / name).write_bytes(content)


def test_each_choice_of_matmuls_has_its_own_entry(tmp_path, monkeypatch):
    def starts_from_cache(matmul):
        monkeypatch.setenv("PACELINE_MATMUL", matmul)
        lines = []
        load_engine(EngineSpec(str(tmp_path), kv_tokens=128), lines.append)
        return "using cached packed weights" in lines

    save_model("llama", tmp_path)
    assert [starts_from_cache(matmul) for matmul in ("native", "torch", "")] == [False, False, True]
    with pytest.raises(InvalidRequest, match="PACELINE_MATMUL: expected native or torch, got 'amx'"):
        starts_from_cache("amx")


@pytest.mark.parametrize("quick", ["", "1"])
def test_only_fully_measured_step_times_are_stored(quick, tmp_path, monkeypatch):
    monkeypatch.setenv("PACELINE_QUICK_TIMING", quick)
    save_model("qwen3", tmp_path)
    first, second = (load_engine(EngineSpec(str(tmp_path), kv_tokens=128)).engine for _ in range(2))
    assert len(first.cost_curve()) >= 2
    assert second._stored_curve == (() if quick else first.cost_curve())


@pytest.mark.parametrize(("stored_s", "kept"), [(1e-9, True), (1e9, False)])
def test_an_engine_checks_stored_step_times(stored_s, kept):
    model, warm = tiny_model(configs()["llama"], torch.float32), WarmStart(cost_curve=((1, stored_s), (8, stored_s)))
    engine = TorchEngine(model, model_id="tiny", fingerprint="tiny", options=TorchOptions(), warm=warm)
    assert (engine.cost_curve() == warm.cost_curve) == kept


@pytest.mark.parametrize(("family", "weights"), [("llama", ""), ("llama", "int4"), ("qwen3", "int8"), ("gpt2", "w8a8")])
def test_a_cached_start_gives_the_same_engine_without_packing_or_checks(family, weights, tmp_path):
    save_model(family, tmp_path)

    def start():
        lines = []
        engine = load_engine(EngineSpec(str(tmp_path), weights=weights, kv_tokens=128), lines.append).engine
        assert engine.reserve("a", 40)
        logits = engine.forward(plan(greedy_slice("a", 0, random_tokens(1, 40))))
        quality = [line for line in lines if line.startswith("note: quality")]
        assert len(quality) == bool(weights)
        return (engine.info, str(engine.prepared), quality, logits.tolist()), "\n".join(lines)

    (first, first_log), (second, second_log) = start(), start()
    assert first == second
    assert ("checking batch invariance" in first_log, "using cached" in first_log) == (True, False)
    assert ("checking batch invariance" in second_log, "using cached" in second_log) == (False, True)
