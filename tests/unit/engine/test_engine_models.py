"""Model name resolution, the model cache, loading errors and tokenizer files."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
import transformers
from paceline.common.runtime.programs.process import WARNING
from paceline.common.types.errors import InvalidRequest, Unavailable, Unsupported
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import native
from paceline.engine.fake.engine import fake_tokenizer_files
from paceline.engine.layers.quantisation import scheme_of
from paceline.engine.loader import cache_folder, identity, resolver
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.loader.checkpoint.model_files import read_eos_token_ids
from paceline.engine.loader.names import parse
from paceline.engine.loader.tokenizer import tokenizer_files
from safetensors.torch import load_file, save_file

from tests.models.engine_tiny import COMMON, configs, tiny_model
from tests.support.waiting import until_blocking


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    path = tmp_path / "tiny-model"
    tiny_model(configs()["llama"], torch.bfloat16).save_pretrained(path)
    for name, content in fake_tokenizer_files().items():
        (path / name).write_bytes(content)
    return path


@pytest.mark.parametrize(
    ("name", "base", "layers", "model_id"),
    [
        ("demo", "demo", None, "SmolLM2-135M-Instruct"),
        ("demo@layers=6", "demo", 6, "SmolLM2-135M-Instruct@layers=6"),
        ("Qwen/Qwen3-0.6B@layers=12", "Qwen/Qwen3-0.6B", 12, "Qwen/Qwen3-0.6B@layers=12"),
        ("/models/some-Q4.gguf", "/models/some-Q4.gguf", None, "some-Q4"),
        ("/models/some-00002-of-00003.gguf@layers=2", "/models/some-00002-of-00003.gguf", 2, "some@layers=2"),
        ("/m@2024/some.gguf", "/m@2024/some.gguf", None, "some"),
        ("/m@layers=a/b@layers=7", "/m@layers=a/b", 7, "/m@layers=a/b@layers=7"),
    ],
)
def test_names_are_parsed(name: str, base: str, layers: int | None, model_id: str) -> None:
    parsed = parse(name)
    assert (parsed.base, parsed.layers, parsed.model_id) == (base, layers, model_id)


@pytest.mark.parametrize(
    "name",
    [
        "demo@", "demo@layers=0", "demo@layers=x", "demo@layers=٣", f"demo@layers={'9' * 5000}", "demo@revision=3",
        "demo@layers=2@layers=1", "@layers=3", "nothing", "../nothing/here", "./nothing", "~nobody-at-all/model",
        "a\0b", "x" * 5000, "",
    ],
)  # fmt: skip
def test_names_that_cannot_be_models_are_refused(name: str, home: Path) -> None:
    with pytest.raises(InvalidRequest, match="model: expected"):
        resolver.fetch(name)


def test_non_utf8_names_become_valid_model_ids(folder: Path) -> None:
    moved = folder.rename(os.fsdecode(os.fsencode(folder.parent) + b"/mod\xe9l"))
    assert parse(str(moved)).model_id == "mod?l"


@pytest.mark.parametrize(
    "name", ["me@home", "run@layers=2", "@layers=3", "a@b@layers=x", "weights.gguf", "a b#%20", "[ab]*?", "ä漢"]
)
def test_a_folder_may_have_any_name(name: str, folder: Path, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(folder.parent)
    moved = folder.rename(name)
    for given in (name, str(moved.resolve())):
        assert resolver.resolve(given) == resolver.LocalModel(Path(given), name)
        cut = resolver.resolve(f"{given}@layers=1")
        assert (cut.folder, cut.model_id, cut.layers) == (Path(given), f"{name}@layers=1", 1)


def test_an_unreachable_hub_is_reported(tmp_path: Path) -> None:
    script = (
        "from paceline.engine.loader import resolver\nfrom paceline.common.types.errors import Unavailable\n"
        "try: resolver.fetch('nobody/no-such-model')\nexcept Unavailable as error: print(error)"
    )
    environment = {"HF_HUB_OFFLINE": "1", "HF_HOME": str(tmp_path), "PATH": ""}
    done = subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, text=True, check=True)
    assert "nobody/no-such-model is neither in the local Hugging Face cache nor reachable" in done.stdout


def test_the_resolver_does_not_import_torch() -> None:
    script = "import sys, paceline.engine.loader.resolver; assert not {'torch', 'transformers'} & set(sys.modules)"
    subprocess.run([sys.executable, "-c", script], check=True)


def test_building_happens_once_under_a_lock(tmp_path: Path) -> None:
    builds: list[Path] = []
    lines: list[str] = []
    waiting = "waiting for another process that prepares the same model"

    def build(staging: Path) -> Path:
        builds.append(staging)
        until_blocking(lambda: lines.count(waiting) == 2, "two others to wait")
        (staging / "out").mkdir()
        (staging / "out" / "file").write_text("whole")
        return staging / "out"

    def run() -> None:
        cache_folder.ensure_built(tmp_path / "model", build, lines.append)

    threads = [threading.Thread(target=run) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(builds) == 1
    assert (tmp_path / "model" / "file").read_text() == "whole"
    assert lines.count(waiting) == 2
    assert not builds[0].exists()


def test_a_failed_build_leaves_nothing(tmp_path: Path) -> None:
    def build(staging: Path) -> Path:
        (staging / "half").write_text("")
        raise Unavailable("no network")

    with pytest.raises(Unavailable):
        cache_folder.ensure_built(tmp_path / "model", build, lambda line: None)
    assert [path.name for path in tmp_path.iterdir()] == [".model.lock"]


def test_a_broken_gguf_file_is_reported_in_one_line(tmp_path: Path, home: Path) -> None:
    broken = tmp_path / "broken.gguf"
    broken.write_bytes(b"GGUF, but not really")
    with pytest.raises(InvalidRequest, match=r"broken\.gguf' is not an intact GGUF file: [^\n]*$"):
        resolver.fetch(str(broken))
    assert not (home / "models").exists()
    other = tmp_path / "model.bin"
    other.write_bytes(b"")
    with pytest.raises(InvalidRequest, match="a GGUF file"):
        resolver.fetch(str(other))


def test_loading_a_folder(folder: Path, home: Path) -> None:
    lines: list[str] = []
    loaded = load_engine(EngineSpec(str(folder), dtype="float32", kv_tokens=512), lines.append)
    assert loaded.engine.info.model_id == "tiny-model"
    assert loaded.engine.info.eos_token_ids == (2, 257)  # config.json and generation_config.json
    assert loaded.engine.info.context_length == 1024
    assert loaded.engine.info.numerics["dtype"] == "float32"
    assert set(fake_tokenizer_files()) == set(loaded.tokenizer_files)
    rows = [count for count, _ in loaded.engine.cost_curve()]
    assert rows == sorted(rows)
    assert lines[-1].startswith("ready: numerics class")
    cut = load_engine(EngineSpec(f"{folder}@layers=1", dtype="float32", kv_tokens=512))
    assert cut.engine.info.model_id == "tiny-model@layers=1"
    assert cut.engine.info.fingerprint != loaded.engine.info.fingerprint
    assert cut.engine.info.numerics_class != loaded.engine.info.numerics_class
    with pytest.raises(InvalidRequest, match=r"at most @layers=2"):
        load_engine(EngineSpec(f"{folder}@layers=3"))
    with pytest.raises(InvalidRequest, match="dtype"):
        load_engine(EngineSpec(str(folder), dtype="int4"))


@pytest.mark.parametrize("weights", ["", "int8"])
def test_loading_on_a_gpu_warns_and_names_the_vllm_engine(weights: str, folder: Path, home: Path) -> None:
    lines: list[str] = []

    def until_loaded(line: str) -> None:
        lines.append(line)
        if "checking and packing" in line:  # the next step needs the GPU
            raise InterruptedError

    with pytest.raises(InterruptedError):
        load_engine(EngineSpec(str(folder), device="cuda:1", weights=weights), until_loaded)
    slow, *others = (line for line in lines if line.startswith(WARNING))
    assert "slow reference" in slow
    assert "--engine vllm" in slow
    assert ["saves no memory" in line and "--quantization" in line for line in others] == [True] * bool(weights)


@pytest.mark.parametrize(("kernels", "warnings"), [("", 0), ("torch", 1)])
def test_loading_warns_once_where_it_is_slow(
    kernels: str, warnings: int, folder: Path, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not kernels and native.kernels(torch.float32, torch.device("cpu")) is None:
        pytest.skip("no kernels on this machine")
    monkeypatch.setenv(native.KERNELS_ENV, kernels)
    lines: list[str] = []
    load_engine(EngineSpec(str(folder), dtype="float32", kv_tokens=512), lines.append)
    warned = [line for line in lines if line.startswith(WARNING)]
    assert len(warned) == warnings
    for line in warned:
        assert "several times slower" in line
        assert line.endswith("PACELINE_KERNELS=torch disables the CPU kernels; unset PACELINE_KERNELS")


def test_quantisation_changes_the_model_identity(folder: Path, home: Path) -> None:
    names = ("", "int8", "int4")
    infos = [load_engine(EngineSpec(str(folder), kv_tokens=512, weights=name)).engine.info for name in names]
    assert [info.model_id for info in infos] == ["tiny-model", "tiny-model@int8", "tiny-model@int4"]
    assert len({info.fingerprint for info in infos}) == len({info.numerics_class for info in infos}) == 3
    assert infos[0].numerics["quantisation"] == "none"
    assert infos[1].numerics["quantisation"] == "int8 with a scale per output"
    assert infos[2].numerics["quantisation"] == "Q4_1 through zero and the peak, head Q8_0"
    named = EngineSpec(f"{folder}@layers=1", kv_tokens=512, weights="int8", model_id="mine")
    assert load_engine(named).engine.info.model_id == "mine"
    fingerprints = {identity.fingerprint(folder, layers, None) for layers in (None, 1)}
    fingerprints |= {identity.fingerprint(folder, layers, scheme_of("int8")) for layers in (None, 1)}
    assert len(fingerprints) == 4


def test_local_models_load_with_an_unwritable_cache(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").write_text("")
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "file" / "home"))
    monkeypatch.setenv(native.KERNELS_ENV, "torch")
    assert load_engine(EngineSpec(str(folder), kv_tokens=512)).engine.info.model_id == "tiny-model"
    with pytest.raises(Unavailable, match="set PACELINE_HOME"):
        resolver.fetch("demo")


def test_unknown_weights_are_refused_by_name(folder: Path, home: Path) -> None:
    with pytest.raises(InvalidRequest, match=r"weights: expected int8 or int4.*got 'int2'"):
        load_engine(EngineSpec(str(folder), weights="int2"))
    with pytest.raises(Unsupported, match="weights"):
        load_engine(EngineSpec("fake", weights="int8"))


def test_quantised_weights_and_other_models_are_refused(folder: Path, home: Path) -> None:
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps({**config, "quantization_config": {"quant_method": "gptq"}}))
    with pytest.raises(Unsupported, match="quantised"):
        load_engine(EngineSpec(str(folder)))
    (folder / "config.json").write_text(json.dumps({"model_type": "vit"}))
    with pytest.raises(Unsupported, match="vit"):
        load_engine(EngineSpec(str(folder)))
    for weights in folder.glob("*.safetensors"):
        weights.unlink()
    with pytest.raises(InvalidRequest, match="safetensors"):
        load_engine(EngineSpec(str(folder)))


Damage = Callable[[dict[str, torch.Tensor]], object]


def _renamed(old: str, new: str) -> Damage:
    return lambda tensors: tensors.update({new: tensors.pop(old)})


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda tensors: tensors.pop("model.norm.weight"), r"weights for every layer, got none for .*norm\.weight"),
        (
            lambda tensors: tensors.pop("model.layers.1.mlp.up_proj.weight"),
            r"none for .*layers\.1\.mlp\.up_proj\.weight",
        ),
        (
            _renamed("model.layers.0.mlp.up_proj.weight", "model.layers.2.mlp.up_proj.weight"),
            r"none for .*layers\.0\.mlp\.up",
        ),
        (_renamed("lm_head.weight", "head.weight"), r"none for lm_head\.weight"),
        (
            lambda t: t.update({"model.layers.0.self_attn.o_proj.bias": torch.ones(48)}),
            r"config.json describes, .*o_proj\.bias",
        ),
        (
            lambda t: t.update({"model.layers.2.mlp.up_proj.weight": torch.ones(80, 48)}),
            r"config.json describes, .*layers\.2\.",
        ),
        (lambda t: t.update({"model.norm.weight": torch.ones(40)}), r"norm\.weight of \[40\], not \[48\]"),
        (lambda t: t.update({"norm.weight": torch.ones(48)}), r"(weight once|describes), .*[' ]norm\.weight"),
        (lambda t: t["model.norm.weight"].fill_(torch.nan), "weights that give finite, varying logits"),
        (lambda t: t.update({"model.norm.weight": torch.ones(48).to(torch.int8)}), r"norm\.weight in I8"),
    ],
)
@pytest.mark.parametrize("family", ["llama", "qwen3"])  # one loaded here and one by transformers
def test_missing_and_unexpected_tensors_are_refused(
    family: str, damage: Damage, message: str, tmp_path: Path, home: Path
) -> None:
    tiny_model(configs()[family], torch.bfloat16).save_pretrained(tmp_path)
    tensors = load_file(tmp_path / "model.safetensors")
    damage(tensors)
    save_file(tensors, tmp_path / "model.safetensors", metadata={"format": "pt"})
    with pytest.raises(InvalidRequest, match=message):
        load_engine(EngineSpec(str(tmp_path)))


@pytest.mark.parametrize(
    "change",
    [
        {"hidden_size": "many"}, {"vocab_size": -5}, {"num_attention_heads": 0}, {"rms_norm_eps": None},
        {"rope_parameters": {"rope_type": "what", "rope_theta": 1e4}}, {"hidden_act": "what"},
        {"layer_types": ["what"]}, {"num_hidden_layers": 10**9}, {"vocab_size": 10**12}, {"hidden_size": 48.0},
        {"max_position_embeddings": 10**30}, {"eos_token_id": "2"}, {"is_causal": False},
        {"architectures": ["OfMyOwnForCausalLM"]}, {"configuration_files": ["config.4.0.0.json"]},
        {"transformers_weights": "others.safetensors"},
    ],
)  # fmt: skip
@pytest.mark.parametrize("family", ["llama", "qwen3"])
def test_configurations_that_make_no_sense_are_refused_in_one_line(
    family: str, change: dict[str, object], tmp_path: Path, home: Path
) -> None:
    tiny_model(configs()[family], torch.bfloat16).save_pretrained(tmp_path)
    config = json.loads((tmp_path / "config.json").read_text())
    (tmp_path / "config.json").write_text(json.dumps({**config, **change}))
    with pytest.raises(InvalidRequest) as caught:
        load_engine(EngineSpec(str(tmp_path)))
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("family", ["llama", "qwen3"])
def test_nothing_but_a_models_own_files_is_read(
    family: str, tmp_path: Path, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model = tiny_model(configs()[family], torch.float32)
    model.save_pretrained(tmp_path)
    for name, content in fake_tokenizer_files().items():
        (tmp_path / name).write_bytes(content)
    others = {name: torch.randn_like(tensor) for name, tensor in load_file(tmp_path / "model.safetensors").items()}
    save_file(others, tmp_path / "shard-00001-model-00001-of-00001.safetensors")  # transformers reads it too
    config = json.loads((tmp_path / "config.json").read_text()) | {"attn_implementation": "somebodys/kernels"}
    (tmp_path / "config.json").write_text(json.dumps(config))
    found = load_model(tmp_path, dtype=torch.float32).state_dict()
    assert all(torch.equal(found[name], tensor) for name, tensor in model.state_dict().items())
    load_engine(EngineSpec(str(tmp_path), kv_tokens=512))


def test_biases_in_integers_are_not_weights(tmp_path: Path, home: Path) -> None:
    tiny_model(transformers.Qwen2Config(**COMMON), torch.float32).save_pretrained(tmp_path)
    tensors = load_file(tmp_path / "model.safetensors")
    name = "model.layers.0.self_attn.q_proj.bias"
    save_file(tensors | {name: torch.ones(48, dtype=torch.int32)}, tmp_path / "model.safetensors")
    with pytest.raises(Unsupported, match=f"the tensor {name}"):
        load_model(tmp_path, dtype=torch.float32)


@pytest.mark.parametrize(
    ("config", "generation", "ends"),
    [
        (2, None, [2]), ([3, 2], 7, [2, 3, 7]), (None, [7, 9], [7, 9]), (-1, None, []), (None, None, []),
        ("2", None, None), (2, [1, None], None), (2.0, 2, None), (True, 2, None),
    ],
)  # fmt: skip
def test_eos_ids_are_merged_from_both_config_files(
    config: object, generation: object, ends: object, tmp_path: Path
) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"text_config": {"eos_token_id": config}}))
    (tmp_path / "generation_config.json").write_text(json.dumps({"eos_token_id": generation}))
    if ends is None:
        with pytest.raises(InvalidRequest, match=r"config\.json: eos_token_id: expected a token"):
            read_eos_token_ids(tmp_path)
    else:
        assert read_eos_token_ids(tmp_path) == ends


def test_fingerprints_follow_content_whatever_its_date(folder: Path, home: Path) -> None:
    weights = folder / "model.safetensors"
    first, status = identity.fingerprint(folder), weights.stat()
    changed = bytearray(weights.read_bytes())
    changed[-1] ^= 1
    weights.write_bytes(changed)
    os.utime(weights, ns=(status.st_atime_ns, status.st_mtime_ns))  # copying and unpacking preserve timestamps
    assert identity.fingerprint(folder) != first


def test_fingerprints_ignore_the_path_and_library_version(folder: Path, tmp_path: Path, home: Path) -> None:
    first = identity.fingerprint(folder)
    assert identity.fingerprint(folder) == first  # from the cache
    assert len(list((home / "fingerprints").iterdir())) == 1
    config = json.loads((folder / "config.json").read_text())
    moved = folder.rename(tmp_path / "moved")
    (moved / "config.json").write_text(json.dumps({**config, "transformers_version": "9"}))
    assert identity.fingerprint(moved) == first
    (moved / "config.json").write_text(json.dumps({**config, "rms_norm_eps": 1e-3}))
    assert identity.fingerprint(moved) != first


def test_tokenizer_files_are_all_that_text_depends_on(tmp_path: Path) -> None:
    files = {name: fake_tokenizer_files()["tokenizer.json"] for name in ("tokenizer.json", "tokenizer_config.json")}
    files |= {"special_tokens_map.json": b"{}", "added_tokens.json": b"{}", "chat_template.jinja": b"a"}
    files["chat_template.json"] = b"{}"
    files["additional_chat_templates/tool_use.jinja"] = b"b"
    (tmp_path / "additional_chat_templates").mkdir()
    for name, content in (files | {"model.bin": b"", "additional_chat_templates/notes.txt": b""}).items():
        (tmp_path / name).write_bytes(content)
    (tmp_path / "config.json").write_text(json.dumps({"eos_token_id": 7}))
    (tmp_path / "generation_config.json").write_text(json.dumps({"eos_token_id": [7, 9]}))
    found = tokenizer_files(tmp_path)
    assert json.loads(found.pop("generation_config.json")) == {"eos_token_id": [7, 9]}
    assert found == files


def test_a_tokenizer_without_a_fast_form_is_converted(tmp_path: Path) -> None:
    vocabulary = {"a": 0, "b": 1, "ab": 2, "<|endoftext|>": 3}
    (tmp_path / "vocab.json").write_text(json.dumps(vocabulary))
    (tmp_path / "merges.txt").write_text("#version: 0.2\na b\n")
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"tokenizer_class": "GPT2Tokenizer"}))
    files = tokenizer_files(tmp_path)
    assert json.loads(files["tokenizer.json"])["model"]["vocab"] == vocabulary
    empty = tmp_path / "empty"
    empty.mkdir()
    with pytest.raises(InvalidRequest, match="tokenizer"):
        tokenizer_files(empty)
