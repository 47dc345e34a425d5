"""What each kind of model name refers to. Downloads are in test_engine_hub.py."""

import hashlib
import json
from pathlib import Path

import gguf
import numpy as np
import pytest
import safetensors.numpy
from click.testing import CliRunner
from paceline.cli.common.model_sizes import model_size
from paceline.cli.operations import models
from paceline.common.types.errors import InvalidRequest
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.engine.loader import ollama
from paceline.engine.loader.gguf import files as gguf_files
from paceline.engine.loader.hub.ids import HubId
from paceline.engine.loader.names import parse
from paceline.evaluation.advisor.emit.names import foreign
from paceline.local import catalogue

BLOB = f"store/blobs/sha256-{'ab' * 32}"
SHARDS = ["m-00001-of-00002.gguf", "m-00002-of-00002.gguf"]
CHECKPOINT = {"config.json": b"{}", "model.safetensors": safetensors.numpy.save({"weight": np.zeros(4)})}


@pytest.fixture(autouse=True)
def empty_machine(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("OLLAMA_MODELS", "store")
    monkeypatch.setenv("PACELINE_HOME", "home")


def write(folder, files):
    """``files`` gives contents by name, or only the names of GGUF files."""
    for name in files:
        path = Path(folder, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(files[name] if isinstance(files, dict) else b"GGUF")


def write_header(path, architecture, name):
    writer = gguf.GGUFWriter(path, architecture)
    writer.add_name(name)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.close()


def pull(path, kinds=("template", "model"), digest=f"sha256:{'ab' * 32}"):
    layers = [{"mediaType": f"application/vnd.ollama.image.{kind}", "digest": digest} for kind in kinds]
    write("store/manifests", {path: json.dumps({"layers": layers}).encode()})
    write(".", [BLOB])


@pytest.mark.parametrize(
    ("name", "model_id"),
    [
        ("hf.co/a/b", "a/b"),
        ("hf.co/a/b.gguf", "a/b.gguf"),
        ("hf.co/a/b:latest", "a/b"),
        ("huggingface.co/a/b:1.5B-Q8_0@v1", "a/b:1.5B-Q8_0@v1"),
        ("https://www.HuggingFace.co/a/b/?library=transformers#usage", "a/b"),
        ("https://huggingface.co/a/b.git", "a/b"),
        ("https://huggingface.co/a/b/tree/main@layers=2", "a/b@layers=2"),
        ("https://huggingface.co/a/b/tree/refs%2Fpr%2F3/Q8_0", "a/b:Q8_0@refs/pr/3"),
        ("https://huggingface.co/a/b/blob/refs/pr/3/config.json", "a/b@refs/pr/3"),
        ("https://huggingface.co/a/b/resolve/main/m%2B-Q8_0.gguf?download=true", "a/b:m+-Q8_0"),
        (f"https://hf.co/a/b/blob/v2/Q8_0/{SHARDS[1]}", "a/b:Q8_0/m@v2"),
        ("https://huggingface.co/a/b?show_file_info=m.gguf", "a/b:m"),
        ("hf://a/b@v2/m.gguf", "a/b:m@v2"),
        ("https://mirror.example/hub/a/b", "a/b"),
    ],
)
def test_hub_names_and_urls(name, model_id, monkeypatch):
    monkeypatch.setenv("HF_ENDPOINT", "https://mirror.example/hub/")
    assert isinstance(parse(name).source(), HubId)
    assert parse(name).model_id == model_id


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("models/tide.gguf", "no such file"),
        ("models/tide.GGUF", "no such file"),
        ("models/model.safetensors", "no such file"),
        ("./models/tide", "no such file"),
        ("hf.co/a", "owner/name"),
        ("https://huggingface.co/datasets/a", "owner/name"),
        ("https://huggingface.co/a/b/tree/..", "owner/name"),
        ("https://huggingface.co.example/a/b", "download the model"),
        ("qwen3:8b", "ollama pull"),
    ],
)
def test_a_name_that_leads_nowhere_is_explained(name, message):
    with pytest.raises(InvalidRequest, match=message):
        parse(name).source()


@pytest.mark.parametrize(
    ("tag", "selected", "others"),
    [
        ("Q8_0", "m-Q8_0", "mtp-m-Q8_0 MTP/m-Q8_0 m.mmproj-Q8_0 m-MTP-Q8_0 m-UD-Q8_0"),
        ("m-Q8_0", "m-Q8_0", "big-m-Q8_0"),
        ("1.5B-Q8_0", "m-1.5B-Q8_0", "m-1.5B-MTP-Q8_0"),
        ("mtp-q8_0", "m-MTP-Q8_0", "m-Q8_0"),
        ("Q8_0", "x-Q8_0 y-Q8_0", ""),
        ("Q6_K", "m-Q6_K-imat", "m-Q6_K_L-imat"),
        ("m.gguf", "", "big-m"),
        ("small", "small/m-Q4_K_M", "small/m-Q8_0 m-Q4_K_M"),
        (None, "m.q4_k_m", "m.q4_0 m.q8_0"),
        (None, "m-Q8_0", "m-F16 m-Q2_K mmproj-Q4_K_M"),
        (None, "model", "imatrix_unsloth"),
    ],
)
def test_a_tag_selects_a_model(tag, selected, others):
    assert gguf_files.select([*others.split(), *selected.split()], tag) == selected.split()


@pytest.mark.parametrize(
    "files",
    [
        ["m.gguf", "mmproj-F16.gguf", "mtp-m.gguf", "._m.gguf", "other.gguf.part"],
        SHARDS,
        ["Q8_0/m.gguf", "mmproj-F16.gguf"],
        ["publisher/model-GGUF/m.GGUF"],
        ["m"],
        {"m.gguf": b"GGUF", "config.json": b"{}"},
    ],
)
def test_a_folder_stands_for_its_only_gguf_model(files):
    write("folder", files)
    assert parse("folder").source() == Path("folder", next(iter(files)))
    assert parse("folder").model_id == "m"


def test_a_companion_is_recognised_by_its_header():
    write_header("m.gguf", "llama", "m")
    write_header("vision.gguf", "clip", "m")
    assert parse(".").source() == Path("m.gguf")


def test_a_hub_cache_folder_stands_for_its_current_snapshot():
    name = parse("models--a--b")
    write("models--a--b/snapshots/1", CHECKPOINT)
    assert (name.source(), name.model_id) == (Path("models--a--b/snapshots/1"), "a/b")
    write("models--a--b/snapshots/2", ["m.gguf"])
    with pytest.raises(InvalidRequest, match="snapshots/1 or models--a--b/snapshots/2"):
        name.source()
    write("models--a--b", {"refs/main": b"2\n"})
    assert name.source() == Path("models--a--b/snapshots/2/m.gguf")


@pytest.mark.parametrize(
    ("manifest", "name"),
    [
        ("registry.ollama.ai/library/qwen3/8b-q4_K_M", "qwen3:8B-Q4_K_M"),
        ("registry.ollama.ai/library/qwen3/latest", "qwen3"),
        ("registry.ollama.ai/me/tide/1.5b", "me/tide:1.5b"),
        ("hf.co/a/b/Q8_0", "hf.co/a/b:Q8_0"),
    ],
)
def test_ollama_names_are_found_in_its_store(manifest, name):
    pull(manifest)
    assert parse(name).source() == Path(BLOB)


@pytest.mark.parametrize(
    ("entry", "message"),
    [
        ({"kinds": ["model", "adapter"]}, "merge it"),
        ({"kinds": []}, "one GGUF file"),
        ({"digest": "../elsewhere"}, "one GGUF file"),
        ({"digest": f"sha256:{'0' * 64}"}, "ollama pull tide:1b"),
    ],
)
def test_an_unusable_ollama_model_is_explained(entry, message):
    pull("registry.ollama.ai/library/tide/1b", **entry)
    with pytest.raises(InvalidRequest, match=message):
        parse("tide:1b").source()


def pull_list(runners, missing=()):
    """Store tide:1b as newer releases do. Return the model's and the parameters' blob of each runner."""

    def blob(content):
        digest = hashlib.sha256(content.encode()).hexdigest()
        write("store/blobs", {f"sha256-{digest}": content.encode()})
        return f"sha256:{digest}"

    def path(digest):
        return Path("store/blobs", digest.replace(":", "-"))

    entries, blobs = [], {}
    for runner in runners:
        digests = {kind: blob(f"GGUF {kind} of {runner}") for kind in ("model", "params")}
        layers = [{"mediaType": f"application/vnd.ollama.image.{kind}", "digest": digests[kind]} for kind in digests]
        entries.append({"runner": runner, "digest": blob(json.dumps({"layers": layers}))})
        blobs[runner] = tuple(map(path, digests.values()))
        if runner in missing:
            path(entries[-1]["digest"]).unlink()
    link = Path("store/manifests-v2/ollama.com/library/tide/1b")
    link.parent.mkdir(parents=True)
    link.symlink_to(path(blob(json.dumps({"manifests": entries}))).absolute())
    return blobs


@pytest.mark.parametrize(
    ("runners", "missing", "chosen"),
    [
        (["mlx", "ggml", "llamacpp"], [], "llamacpp"),
        (["mlx", "ggml"], [], "ggml"),
        (["llamacpp", "ggml"], ["llamacpp"], "ggml"),
    ],
)
def test_the_newer_store_wins_and_a_list_gives_its_gguf_model(runners, missing, chosen):
    pull("registry.ollama.ai/library/tide/1b")
    weights, parameters = pull_list(runners, missing)[chosen]
    assert parse("tide:1b").source() == weights
    assert parse(str(weights)).model_id == "tide:1b"
    assert ollama.layer_blob(ollama.manifest_of(weights, "tide:1b"), "params").samefile(parameters)


def test_a_list_without_a_gguf_model_is_explained():
    pull_list(["mlx"])
    with pytest.raises(InvalidRequest, match="one GGUF file"):
        parse("tide:1b").source()


def test_the_newer_store_also_has_plain_manifests():
    pull("ollama.com/me/tide/1b")
    Path("store/manifests").rename("store/manifests-v2")
    assert parse("me/tide:1b").source() == Path(BLOB)


def test_a_blob_is_named_by_its_manifest_or_else_its_header():
    write(".", [BLOB])
    assert parse(BLOB).model_id == "sha256-abababababab"
    write_header(BLOB, "qwen3", "Qwen3 8B")
    assert parse(BLOB).model_id == "Qwen3-8B"
    pull("registry.ollama.ai/library/qwen3/8b")
    assert parse(BLOB).model_id == "qwen3:8b"


@pytest.mark.parametrize("name", ["qwen3:8b", BLOB, "folder", "hf.co/a/Qwen3-8B-GGUF:Q8_0"])
def test_the_catalogue_and_the_advisor_understand_every_name(name):
    pull("registry.ollama.ai/library/qwen3/8b")
    write_header(BLOB, "qwen3", "Qwen3 8B")
    write("folder", ["Qwen3-8B-Q8_0.gguf"])
    assert catalogue.siblings(name)[0].name == "Qwen3-0.6B"
    assert foreign(name).is_gguf


@pytest.mark.parametrize(
    ("files", "message"),
    [
        (["a.gguf", "b.gguf"], "pass folder/a.gguf or folder/b.gguf"),
        (SHARDS[:1], f"{SHARDS[1]} is missing"),
        ({"adapter_config.json": b"{}", "adapter_model.safetensors": b""}, "merge it into its base model"),
        ({"checkpoint-5/config.json": b"{}"}, "pass folder/checkpoint-5"),
        ({"notes.txt": b""}, "config.json"),
        ({"config.json": b"{}"}, "model.safetensors"),
        (CHECKPOINT | {"model.safetensors": CHECKPOINT["model.safetensors"][:-1]}, "is damaged"),
    ],
)
def test_fetch_refuses_a_folder_that_cannot_be_served(files, message):
    write("folder", files)
    result = CliRunner().invoke(models.command, ["fetch", "folder"])
    assert (result.exit_code, result.stdout) == (2, "")
    assert message in result.stderr


def test_size_estimates_accept_urls_and_cache_folders():
    write("models--a--b/snapshots/1", {"config.json": b'{"num_hidden_layers": 2, "hidden_size": 8}'})
    assert model_size("models--a--b", "") == model_size("models--a--b/snapshots/1", "")
    repository = "meta-llama/Llama-3.1-8B-Instruct"
    assert model_size(f"https://hf.co/{repository}", "") == model_size(repository, "")


def test_a_checkpoint_takes_precedence_over_a_gguf_file_beside_it():
    write("folder", CHECKPOINT | fake_tokenizer_files() | {"m.gguf": b"GGUF"})
    assert CliRunner().invoke(models.command, ["fetch", "folder"]).stdout == "folder\n"
