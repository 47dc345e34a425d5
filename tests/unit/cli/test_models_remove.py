"""``paceline models remove`` deletes what Paceline made for one model, and nothing else."""

import hashlib
import os
import shutil

import pytest
import torch
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import native
from paceline.engine.loader import cache_folder, names, resolver
from paceline.engine.loader.storage.weight_cache import WeightCache

from tests.models.test_engine_gguf_blocks import write_quantised
from tests.support.waiting import until_blocking
from tests.unit.engine.test_weight_cache import save_model


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    monkeypatch.setenv(native.KERNELS_ENV, "torch")  # avoids building kernels in the new home
    return tmp_path / "home"


def models(*arguments):
    return CliRunner().invoke(paceline, ["models", *map(str, arguments)])


def listed():
    return [line.partition("\t")[0] for line in models("list").stdout.splitlines()]


def add_packed(key, source):
    cache = WeightCache(
        cache_folder.cache_root() / "packed", key, "1", expected_bytes=9, max_bytes=10**6, log=pytest.fail
    )
    cache.put("matrix", torch.zeros(9, dtype=torch.uint8))
    cache.commit({"source": str(source), "reference": key})


def add_folder(name):
    (folder := cache_folder.cache_root() / "models" / name).mkdir(parents=True)
    (folder / "model.safetensors").write_text("weights")
    return folder


def test_only_the_entries_of_the_named_model_are_removed(tmp_path, home):
    file, folder = tmp_path / "lm" / "tide.gguf", tmp_path / "other"
    file.parent.mkdir()
    write_quantised(file, "llama", ("Q4_K",))
    save_model("llama", folder)
    load_engine(EngineSpec(str(folder), kv_tokens=64))
    others, content = listed(), file.read_bytes()
    for weights in ("", "int8"):
        load_engine(EngineSpec(str(file), weights=weights, kv_tokens=64))
    key = hashlib.sha256(f"4tide.gguf {hashlib.sha256(content).hexdigest()}".encode()).hexdigest()[:32]
    add_folder(f"gguf-blocks-{key}")  # as 0.3.0 named its copy
    assert models("list").stdout.count(str(file)) == 3
    assert models("remove", "--dry-run", file).stdout.count("would remove") == 4
    assert models("remove", file.parent).stdout.count("removed /") == 4
    assert (listed(), file.read_bytes()) == (others, content)
    assert "cached nothing" in models("remove", file).stderr

    assert list((home / "references").iterdir())
    shutil.rmtree(folder)
    assert models("remove", folder).exit_code == 0
    assert listed() == list((home / "references").iterdir()) == list((home / "models").glob("*/")) == []


def test_a_users_model_in_the_cache_folder_stays(tmp_path, home):
    own = add_folder("mine")
    add_packed("a", own)
    resolver.demo_folder().symlink_to(own)
    for name in ("", ".", "..", "mine", "../models", home, home / "models", own, "demo"):
        models("remove", name)
    assert listed() == [resolver.demo_folder().name, "mine"]
    assert (own / "model.safetensors").read_text() == "weights"


@pytest.mark.parametrize(
    ("name", "removed"),
    [
        ("sea/tide", {"q4.weights", "f16.weights", "bf16.weights"}),
        ("hf.co/sea/tide:q4_k_m", {"q4.weights"}),
        ("sea/tide:F16", {"f16.weights"}),
        ("sea/tid", set()),
        ("f16.weights", {"f16.weights"}),
        ("damaged.weights", {"damaged.weights"}),
        ("demo", {"small.weights", f"demo-{names.DEMO_REVISION[:12]}"}),
    ],
)
def test_a_model_is_found_by_any_of_its_names(name, removed, tmp_path, home):
    for key, tag in (("q4", "Q4_K_M"), ("f16", "F16"), ("bf16", "BF16")):
        add_packed(key, tmp_path / "hub" / "models--sea--tide" / "snapshots" / "abc" / f"tide-{tag}.gguf")
    add_packed("small", add_folder(resolver.demo_folder().name))
    (home / "packed" / "damaged.weights").touch()
    before = set(listed())
    assert (models("remove", name).exit_code == 0) == bool(removed)
    assert before - set(listed()) == removed


def add_conversion(source):
    source.write_text("weights")
    folder = add_folder(f"gguf-{'a' * 32}")
    (folder / "chat_template.jinja").write_text("the file's own")
    return resolver.with_source(folder, source)


def assert_needs_force(name, reason):
    before = listed()
    refusal = models("remove", name)
    assert refusal.exit_code != 0
    assert reason in " ".join(refusal.stderr.split())
    assert listed() == before
    assert models("remove", "--force", name).exit_code == 0
    assert listed() == []


@pytest.mark.parametrize("fate", ["deleted", "replaced", "unrecorded"])
def test_the_last_copy_of_a_model_needs_force(fate, tmp_path):
    source = tmp_path / "tide.gguf"
    folder = add_conversion(source)
    add_packed("a", folder)
    assert models("remove", "--dry-run", folder.name).exit_code == 0
    if fate == "replaced":
        os.utime(source, (0, source.stat().st_mtime + 3600))
    else:
        (source if fate == "deleted" else folder / resolver.SOURCE_FILE).unlink()
    assert_needs_force(folder.name, "may be the last copy")


def test_links_to_a_deleted_file_need_no_force(tmp_path):
    folder = add_folder(f"gguf-links-{'a' * 32}")
    (folder / "model.safetensors").rename(folder / "weights.links")
    resolver.with_source(folder, tmp_path / "gone.gguf")
    assert models("remove", tmp_path / "gone.gguf").exit_code == 0


@pytest.mark.parametrize("name", ["chat_template.jinja", "config.json", "notes/todo.md"])
@pytest.mark.parametrize("is_demo", [False, True])
def test_a_file_that_was_added_or_changed_needs_force(name, is_demo, tmp_path):
    folder = add_folder(resolver.demo_folder().name) if is_demo else add_conversion(tmp_path / "tide.gguf")
    finished_ns = max(path.stat().st_ctime_ns for path in folder.iterdir())
    file = folder / name
    file.parent.mkdir(exist_ok=True)
    until_blocking(lambda: file.write_text("mine") and file.stat().st_ctime_ns > finished_ns, "the clock's next tick")
    os.utime(file, (0, 0))  # as if an old file had been moved here
    assert_needs_force(folder.name, f"added or changed later ('{name}')")


def test_removing_the_demo_model_mentions_the_general_draft():
    add_folder(resolver.demo_folder().name)
    assert "general draft" in models("remove", "demo").stderr
