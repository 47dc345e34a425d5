"""GGUF and pickled checkpoints either load as exactly the model that was written, or are rejected."""

import json
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

import gguf
import pytest
import torch
import transformers
from huggingface_hub import split_torch_state_dict_into_shards
from paceline.common.types.errors import InvalidRequest
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.convert import convert_gguf, main
from paceline.engine.fake.engine import fake_tokenizer_files
from paceline.engine.loader import names, resolver
from paceline.engine.loader.checkpoint import model_files
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.loader.gguf.checks import check_header
from paceline.engine.loader.gguf.files import gguf_shards
from paceline.engine.loader.gguf.reader import read_gguf
from paceline.engine.loader.tokenizer import tokenizer_files
from paceline.text.codec import TextCodec

from tests.models.engine_tiny import COMMON, VOCAB, configs, random_tokens, tiny_model
from tests.models.gguf_kit import Tensors, write_gguf

_ROPES = {
    "linear": {"rope_type": "linear", "factor": 4.0},
    "yarn": {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 256},
    "llama3": {
        "rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
        "original_max_position_embeddings": 8192,
    },
}  # fmt: skip
_GEMMA = {**COMMON, "head_dim": 16, "sliding_window": 60, "query_pre_attn_scalar": 16}
MODELS: dict[str, tuple[str, Any]] = {
    "llama": ("llama", configs()["llama"]),
    "odd": ("llama", configs()["odd"]),
    "tied": ("llama", transformers.LlamaConfig(**COMMON, tie_word_embeddings=True)),
    **{
        kind: ("llama", transformers.LlamaConfig(**COMMON, rope_parameters={"rope_theta": 5e5, **rope}))
        for kind, rope in _ROPES.items()
    },
    "qwen2": ("qwen2", transformers.Qwen2Config(**COMMON, rms_norm_eps=1e-3)),
    "qwen3": ("qwen3", configs()["qwen3"]),
    "phi3": ("phi3", transformers.Phi3Config(**COMMON, sliding_window=60)),
    "gemma2": ("gemma2", transformers.Gemma2Config(**_GEMMA, attn_logit_softcapping=5.0, final_logit_softcapping=3.0)),
    "gemma3": ("gemma3", transformers.Gemma3TextConfig(**{**_GEMMA, "num_hidden_layers": 7})),
    "gpt2": ("gpt2", configs()["gpt2"]),
}


@torch.inference_mode()
def compute_logits(model: Any) -> torch.Tensor:
    """Return the logits of a sequence long enough for sliding windows and RoPE scaling to matter."""
    logits: torch.Tensor = model(torch.tensor([random_tokens(3, 200)])).logits[0]
    return logits


@pytest.fixture(scope="module")
def llama() -> Any:
    return tiny_model(configs()["llama"], torch.float32)


def convert_and_load(path: Path, folder: Path) -> tuple[Any, TextCodec]:
    check_header([path])
    convert_gguf(path, folder)
    return load_model(folder, dtype=torch.float32), TextCodec(tokenizer_files(folder))


def pickle_model(model: Any, folder: Path, size: str) -> None:
    """Write a pickled checkpoint as older versions of transformers did, in shards of at most ``size``."""
    model.save_pretrained(folder)
    (folder / model_files.SAFETENSORS).unlink()
    split = split_torch_state_dict_into_shards(
        model.state_dict(), filename_pattern="pytorch_model{suffix}.bin", max_shard_size=size
    )
    for name, tensors in split.filename_to_tensors.items():
        torch.save({tensor: model.state_dict()[tensor] for tensor in tensors}, folder / name)
    if split.is_sharded:
        (folder / model_files.PICKLED_INDEX).write_text(json.dumps({"weight_map": split.tensor_to_filename}))


@pytest.mark.parametrize("name", MODELS)
def test_gguf_round_trip_preserves_the_model(name: str, tmp_path: Path) -> None:
    architecture, config = MODELS[name]
    model = tiny_model(config, torch.float32)
    write_gguf(tmp_path / "model.gguf", model, architecture)
    loaded, codec = convert_and_load(tmp_path / "model.gguf", tmp_path / "converted")
    torch.testing.assert_close(compute_logits(loaded), compute_logits(model), atol=1e-4, rtol=0)
    assert loaded.config.max_position_embeddings == model.config.max_position_embeddings
    assert loaded.generation_config.eos_token_id == [2]
    assert codec.encode("ab ab")


def test_sharded_gguf_loads_only_with_all_shards_in_order(llama: Any, tmp_path: Path) -> None:
    write_gguf(tmp_path / "tiny.gguf", llama, "llama", split=5)
    files = sorted(tmp_path.iterdir())
    assert len(files) > 2
    assert names.parse(str(files[0])).model_id == "tiny"
    for shard in (files[0], files[2]):
        assert gguf_shards(shard) == files
    loaded = read_gguf(files, tmp_path)
    torch.testing.assert_close(compute_logits(loaded), compute_logits(llama), atol=1e-4, rtol=0)
    (tmp_path / "elsewhere").mkdir()
    link = tmp_path / "elsewhere" / "model.gguf"
    link.symlink_to(files[0])
    assert gguf_shards(link) == files
    for shards in (files[:1], files[:2], [files[1], files[0], *files[2:]]):
        with pytest.raises(InvalidRequest, match=r"split\.count"):
            read_gguf(shards, tmp_path)
    files[1].unlink()
    with pytest.raises(InvalidRequest, match=rf"{files[1].name} is missing; put all {len(files)} files of tiny"):
        resolver.fetch(str(files[0]))


def test_gguf_loading_ignores_sibling_files_and_the_working_directory(
    llama: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tiny_model(MODELS["tied"][1], torch.float32)
    for name, model in (("here", other), ("there", llama)):
        (tmp_path / name).mkdir()
        write_gguf(tmp_path / name / "model.gguf", model, "llama")
    monkeypatch.chdir(tmp_path / "here")
    _, isolated = convert_and_load(tmp_path / "there" / "model.gguf", tmp_path / "isolated")
    for name, content in fake_tokenizer_files().items():
        (tmp_path / "there" / name).write_bytes(content)
    loaded, codec = convert_and_load(tmp_path / "there" / "model.gguf", tmp_path / "converted")
    torch.testing.assert_close(compute_logits(loaded), compute_logits(llama), atol=1e-4, rtol=0)
    assert codec.encode("ab ab") == isolated.encode("ab ab")
    assert codec.chat_template is None


def test_the_dtype_follows_the_tensors_and_not_the_declared_file_type(llama: Any, tmp_path: Path) -> None:
    for file_type in (None, 1, 7):
        write_gguf(tmp_path / "model.gguf", llama, "llama", settings={"general.file_type": file_type})
        loaded = read_gguf([tmp_path / "model.gguf"], tmp_path)
        assert loaded.dtype == torch.float32

    def halve(float32_names: Sequence[str], tensors: Tensors) -> None:
        matrices = [name for name, data in tensors.items() if data.ndim > 1 and name not in float32_names]
        tensors |= {name: tensors[name].astype("float16") for name in matrices}

    for float32_names, dtype in (((), torch.float16), (("output.weight",), torch.float32)):
        write_gguf(tmp_path / "model.gguf", llama, "llama", change=partial(halve, float32_names))
        assert read_gguf([tmp_path / "model.gguf"], tmp_path).dtype == dtype


def _without(name: str) -> Any:
    return lambda tensors: tensors.pop(name)


def _with(name: str, like: str, rows: int | None = None) -> Any:
    def change(tensors: Tensors) -> None:
        tensors[name] = tensors[like][:rows].copy()

    return change


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (_without("blk.1.ffn_up.weight"), r"none for model\.layers\.1\.mlp\.up_proj\.weight"),
        (_without("output_norm.weight"), r"none for model\.norm\.weight"),
        (_without("token_embd.weight"), r"none for .*embed_tokens"),
        (_with("blk.0.attn_q.bias", "blk.0.attn_norm.weight"), r"config.json describes, got blk\.0\.attn_q\.bias"),
        (_with("blk.7.attn_norm.weight", "blk.0.attn_norm.weight"), r"config.json describes, got blk\.7"),
        (
            _with("blk.0.ffn_up.weight", "blk.0.ffn_up.weight", 40),
            r"mlp\.up_proj\.weight of \[40, 48\], not \[80, 48\]",
        ),
        (_with("rope_freqs.weight", "blk.0.ffn_up.weight", 6), "factors differ from Llama 3's"),
    ],
)
def test_missing_extra_or_misshapen_tensors_are_named_in_the_error(
    change: Any, message: str, llama: Any, tmp_path: Path
) -> None:
    write_gguf(tmp_path / "model.gguf", llama, "llama", change=change)
    with pytest.raises(InvalidRequest, match=message):
        read_gguf([tmp_path / "model.gguf"], tmp_path)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("general.architecture", None),
        ("general.type", "adapter"),
        ("llama.attention.layer_norm_rms_epsilon", None),
        ("llama.attention.head_count", None),
        ("llama.attention.sliding_window", 128),
        ("llama.attention.causal", False),
        ("llama.attention.value_length", 16),
        ("llama.rope.dimension_count", 6),
        ("llama.rope.scaling.type", "longrope"),
        ("llama.rope.scaling.attn_factor", 1.2),
        ("llama.expert_count", 8),
        ("llama.logit_scale", 0.1),
        ("llama.final_logit_softcapping", 30.0),
        ("llama.what_comes_next", 1),
        ("tokenizer.ggml.pre", "what-comes-next"),
        ("tokenizer.ggml.pre", None),  # the pre-tokenizer would be ambiguous
        ("tokenizer.ggml.add_space_prefix", True),
        ("tokenizer.ggml.remove_extra_whitespaces", True),
        ("tokenizer.ggml.what_comes_next", 1),
        ("tokenizer.ggml.eot_token_id", 2**32 - 1),
        ("tokenizer.ggml.bos_token_id", "<s>"),
        ("tokenizer.ggml.model", "bert"),
        ("tokenizer.ggml.merges", None),
        ("tokenizer.ggml.tokens", 5),
        ("tokenizer.ggml.tokens", ["a", "b", "a"]),
        ("tokenizer.ggml.token_type", [1, 1]),
        ("tokenizer.ggml.add_bos_token", "false"),
        ("tokenizer.ggml.normalizer.lowercase", True),
        ("tokenizer.chat_template", 1),
        ("general.sampling.top_p", 1.5),
        ("general.sampling.temp", "warm"),
        ("llama.attention.head_count", 0),
        ("llama.attention.head_count_kv", [2, 1]),
        ("llama.context_length", 0),
        ("llama.block_count", 3),
        ("split.count", 3),
    ],
)
def test_unsupported_metadata_is_named_in_the_error(name: str, value: Any, llama: Any, tmp_path: Path) -> None:
    architecture = "bert" if name == "general.architecture" else "llama"
    path = tmp_path / "model.gguf"
    if architecture == "bert":
        writer = gguf.GGUFWriter(path, "bert")
        writer.write_header_to_file()
        writer.write_kv_data_to_file()
        writer.write_tensors_to_file()
        writer.close()
    else:
        write_gguf(path, llama, "llama", settings={name: value})
    with pytest.raises(InvalidRequest, match=name.replace(".", r"\.")):
        check_header([path])


def test_a_layer_count_beyond_the_weights_is_rejected(llama: Any, tmp_path: Path) -> None:
    write_gguf(tmp_path / "model.gguf", llama, "llama", settings={"llama.block_count": 2**32 - 1})
    with pytest.raises(InvalidRequest, match="weights for all that its configuration describes"):
        read_gguf([tmp_path / "model.gguf"], tmp_path)


def test_model_metadata_in_a_later_shard_is_rejected(llama: Any, tmp_path: Path) -> None:
    write_gguf(tmp_path / "tiny.gguf", llama, "llama", split=12)
    first, second = sorted(tmp_path.iterdir())
    reader = gguf.GGUFReader(second)
    changed = gguf.GGUFWriter(tmp_path / "changed", "llama")
    for name, value in (("split.no", 1), ("split.count", 2), ("llama.logit_scale", 3)):
        changed.add_uint32(name, value)
    for tensor in reader.tensors:
        changed.add_tensor(tensor.name, tensor.data)
    changed.write_header_to_file()
    changed.write_kv_data_to_file()
    changed.write_tensors_to_file()
    changed.close()
    with pytest.raises(InvalidRequest, match=r"llama\.logit_scale"):
        read_gguf([first, tmp_path / "changed"], tmp_path)


@pytest.mark.parametrize("family", ["tied", "gpt2", "qwen3"])
@pytest.mark.parametrize("size", ["20KB", "5GB"])
def test_pickled_weights_are_converted(family: str, size: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    model = tiny_model(MODELS[family][1], torch.float32)
    pickled, converted = tmp_path / "pickled", tmp_path / "converted"
    pickle_model(model, pickled, size)
    templates = Path("additional_chat_templates") / "tool_use.jinja"
    (pickled / templates).parent.mkdir()
    (pickled / templates).write_text("{{ tools }}")
    assert main(["pickled", str(pickled), str(converted)]) == 0
    assert (converted / templates).read_text() == "{{ tools }}"
    torch.testing.assert_close(
        compute_logits(load_model(converted, dtype=torch.float32)), compute_logits(model), atol=0, rtol=0
    )


def test_corrupt_pickles_are_rejected_with_the_file_name(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = tmp_path / "pickled"
    pickle_model(tiny_model(configs()["llama"], torch.float32), folder, "20KB")
    first, second = sorted(folder.glob("*.bin"))[:2]
    original = first.read_bytes()
    for index, (content, message) in enumerate(
        [(original[:-100], first.name), (b"", first.name), (second.read_bytes(), "in one file"), (None, first.name)]
    ):
        first.unlink() if content is None else first.write_bytes(content)
        assert main(["pickled", str(folder), str(tmp_path / str(index))]) != 0
        err = capsys.readouterr().err
        assert message in err, err
    torch.save({"a": Path("/")}, folder / "pytorch_model.bin")  # unpickling other objects could run code
    assert main(["pickled", str(folder), str(tmp_path / "other")]) != 0
    assert "a pickle of only tensors" in capsys.readouterr().err


def test_a_conversion_error_is_one_line(
    llama: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    write_gguf(tmp_path / "good.gguf", llama, "llama")
    assert main(["gguf", str(tmp_path / "good.gguf"), str(tmp_path / "good")]) == 0
    engine = load_engine(EngineSpec(str(tmp_path / "good"), kv_tokens=512)).engine
    assert engine.info.vocab_size == VOCAB
    original = (tmp_path / "good.gguf").read_bytes()
    capsys.readouterr()
    for name, content in (("cut", original[:-5000]), ("head", original[:700]), ("other", b"GGUF, but not really")):
        (tmp_path / f"{name}.gguf").write_bytes(content)
        assert main(["gguf", str(tmp_path / f"{name}.gguf"), str(tmp_path / name)]) != 0
        assert len(capsys.readouterr().err.strip().splitlines()) == 1, name
