"""A quantised GGUF file is served with its own values."""

import gguf
import pytest
import torch
import transformers
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import native
from paceline.engine.convert import main
from paceline.engine.layers.block_formats import FORMATS
from paceline.engine.loader import resolver
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.loader.checkpoint.model_files import BLOCK_FORMATS, CONFIG, read_json
from paceline.engine.loader.checkpoint.weights import Weights
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.gguf.reader import read_gguf
from paceline.engine.loader.gguf.tokenizer import write_gguf_tokenizer
from paceline.engine.loader.identity import fingerprint, is_same_model

from tests.models.blocks_kit import gguf_values, random_blocks
from tests.models.engine_tiny import COMMON, greedy_slice, plan, random_tokens, tiny_model
from tests.models.gguf_kit import write_gguf

TOKENS = random_tokens(1, 70)
_SIZES = {**COMMON, "hidden_size": 256, "intermediate_size": 256, "head_dim": 64, "initializer_range": 0.05}
MODELS = {
    "llama": ("llama", transformers.LlamaConfig(**_SIZES)),
    "tied": ("llama", transformers.LlamaConfig(**_SIZES, tie_word_embeddings=True)),
    "qwen2": ("qwen2", transformers.Qwen2Config(**_SIZES)),
    "qwen3": ("qwen3", transformers.Qwen3Config(**_SIZES)),
    "phi3": ("phi3", transformers.Phi3Config(**_SIZES)),
    "gemma2": ("gemma2", transformers.Gemma2Config(**_SIZES, query_pre_attn_scalar=64)),
    "gemma3": ("gemma3", transformers.Gemma3TextConfig(**_SIZES, query_pre_attn_scalar=64)),
}
EXPERTS = {
    "llama": transformers.MixtralConfig(**_SIZES, num_local_experts=3),
    "qwen3moe": transformers.Qwen3MoeConfig(
        **_SIZES, moe_intermediate_size=32, num_experts=4, num_experts_per_tok=2, norm_topk_prob=True
    ),
}


def write_quantised(path, name, formats=tuple(FORMATS), split=0):
    """Give the matrices random blocks of each format in turn, so that fused layers mix formats."""
    architecture, config = MODELS[name]
    written = {}

    def quantise(tensors):
        matrices = [key for key, data in tensors.items() if data.ndim == 2]
        for index, key in enumerate(matrices):
            kind = formats[index % len(formats)]
            written[key] = kind, random_blocks(kind, *tensors[key].shape, seed=index, spread=0.05)
            tensors[key] = written[key][1].numpy(), gguf.GGMLQuantizationType[kind]

    write_gguf(path, tiny_model(config, torch.float32), architecture, change=quantise, split=split)
    return written


def convert(path):
    assert main(["gguf-links", str(path), str(path.with_suffix(""))]) == 0
    write_gguf_tokenizer(path, path.with_suffix(""))
    return path.with_suffix("")


def relative_error(engine, model):
    assert engine.reserve("a", len(TOKENS))
    with torch.inference_mode():
        expected = model.float()(torch.tensor([TOKENS])).logits[0]
    return float((engine.forward(plan(greedy_slice("a", 0, TOKENS))) - expected).std() / expected.std())


@pytest.mark.parametrize("name", MODELS)
def test_the_converted_model_equals_the_one_that_transformers_expands(name, tmp_path):
    write_quantised(tmp_path / "model.gguf", name)
    folder = convert(tmp_path / "model.gguf")
    expected = read_gguf([tmp_path / "model.gguf"], tmp_path)
    torch.testing.assert_close(load_model(folder, dtype=torch.bfloat16).state_dict(), expected.state_dict())
    engine = load_engine(EngineSpec(str(folder), dtype="float32", kv_tokens=256)).engine
    assert engine.info.numerics["matmul"] == "native blocks 1"
    assert engine.info.eos_token_ids == (2,)
    assert (engine.draft_stepper(8) is None) == (name == "gemma2")  # the others are fully fused
    assert relative_error(engine, load_model(folder, dtype=torch.float32)) < 0.06  # from rounding the activations


def test_a_sharded_file_keeps_its_bytes_and_its_size(tmp_path):
    written = write_quantised(tmp_path / "tiny.gguf", "llama", ("Q4_K", "Q6_K"), split=5)
    files = sorted(tmp_path.iterdir())
    folder = convert(files[1])
    matrix = Weights(folder).matrix("model.layers.1.mlp.up_proj.weight", torch.float32)
    kind, blocks = written["blk.1.ffn_up.weight"]
    assert torch.equal(matrix.read_rows(0, 256), blocks)
    assert torch.equal(matrix.dense(), gguf_values(kind, blocks))
    size = sum(file.stat().st_size for file in files)
    assert footprint(resolver.LocalModel(folder, ""), "bfloat16").weights == pytest.approx(size, rel=0.1)


@pytest.mark.parametrize(
    ("weights", "kernels", "tolerance"), [("int4", "", 0.5), ("int8", "", 0.1), ("", "torch", 1e-4)]
)
def test_it_can_be_quantised_again_or_expanded(weights, kernels, tolerance, tmp_path, monkeypatch):
    monkeypatch.setenv(native.KERNELS_ENV, kernels)
    write_quantised(tmp_path / "model.gguf", "tied")
    folder = convert(tmp_path / "model.gguf")
    engine = load_engine(EngineSpec(str(folder), dtype="float32", weights=weights, kv_tokens=256)).engine
    assert relative_error(engine, load_model(folder, dtype=torch.float32)) < tolerance


def test_as_a_draft_model_it_is_not_rounded_again_and_has_a_fused_step(tmp_path):
    write_quantised(tmp_path / "model.gguf", "tied")
    engine = load_engine(
        EngineSpec(str(convert(tmp_path / "model.gguf")), kv_tokens=256, preferred_weights="int8")
    ).engine
    assert engine.info.numerics["quantisation"] == "none"
    assert engine.draft_stepper(8) is not None


@pytest.mark.parametrize("kind", ["F32", "Q8_0"])
@pytest.mark.parametrize("architecture", EXPERTS)
def test_mixtures_of_experts(architecture, kind, tmp_path):
    model, gguf_type = tiny_model(EXPERTS[architecture], torch.float32), gguf.GGMLQuantizationType[kind]

    def quantise(tensors):
        tensors |= {key: (gguf.quantize(data, gguf_type), gguf_type) for key, data in tensors.items() if data.ndim == 3}

    write_gguf(tmp_path / "model.gguf", model, architecture, change=quantise)
    engine = load_engine(EngineSpec(str(convert(tmp_path / "model.gguf")), dtype="float32", kv_tokens=256)).engine
    assert relative_error(engine, model) < (1e-4 if kind == "F32" else 0.1)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda tensors: tensors.pop("blk.1.ffn_up.weight"), "none for model.layers.1.mlp.up_proj.weight"),
        (lambda tensors: tensors.update({"blk.0.attn_q.bias": tensors["output_norm.weight"]}), "blk.0.attn_q.bias"),
        (
            lambda tensors: tensors.update({"output.weight": tensors["output.weight"][:9]}),
            "of [9, 256], not [301, 256]",
        ),
    ],
)
def test_wrong_tensors_are_named(damage, message, tmp_path, capsys):
    def change(tensors):
        tensors["token_embd.weight"] = random_blocks("Q4_0", 301, 256).numpy(), gguf.GGMLQuantizationType.Q4_0
        damage(tensors)

    write_gguf(tmp_path / "model.gguf", tiny_model(MODELS["llama"][1], torch.float32), "llama", change=change)
    assert main(["gguf-links", str(tmp_path / "model.gguf"), str(tmp_path / "model")]) != 0
    assert message in capsys.readouterr().err


def test_data_recorded_for_the_expanded_file_still_belongs_to_it(tmp_path, monkeypatch):
    """Releases up to 82cfeeb expanded the file, and drafters and target caches have that fingerprint."""
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    write_quantised(tmp_path / "model.gguf", "llama", ("Q4_K", "Q6_K"))
    assert main(["gguf", str(tmp_path / "model.gguf"), str(tmp_path / "released")]) == 0
    model = resolver.resolve(str(tmp_path / "model.gguf"))
    assert model.is_block_quantised
    assert is_same_model(model, fingerprint(model.folder))
    assert not list((tmp_path / "home" / "models").glob("gguf-[0-9a-f][0-9a-f]*"))
    assert is_same_model(model, fingerprint(tmp_path / "released"))
    assert not is_same_model(model, "0" * 64)
    lines = []
    assert resolver.resolve(str(tmp_path / "model.gguf"), lines.append) == model
    assert not lines  # neither hashed nor converted again


def test_data_recorded_for_a_partly_expanded_file_still_belongs_to_it(tmp_path, monkeypatch):
    """0.3.0 expanded the IQ4_XS tensors, and kept the Q6_K ones."""
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    write_quantised(tmp_path / "model.gguf", "llama", ("IQ4_XS", "Q6_K"))
    model, released = resolver.resolve(str(tmp_path / "model.gguf")), tmp_path / "released"
    assert main(["gguf-blocks-0.3", str(tmp_path / "model.gguf"), str(released)]) == 0
    assert set(read_json(released / CONFIG)[BLOCK_FORMATS].values()) == {"Q6_K"}
    assert set(read_json(model.folder / CONFIG)[BLOCK_FORMATS].values()) == {"IQ4_XS", "Q6_K"}
    assert is_same_model(model, fingerprint(released))


def test_growth_is_announced_and_counted(tmp_path, monkeypatch):
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    write_quantised(tmp_path / "model.gguf", "llama", ("IQ2_XXS",))
    lines = []
    model = resolver.resolve(str(tmp_path / "model.gguf"), lines.append)
    assert "model.gguf grows from" in lines[-1]
    size = footprint(model, "bfloat16")
    assert size.weights == pytest.approx(size.parameters * 148 / 256, rel=0.1)


def test_a_file_that_mixes_float_types_does_not_grow(tmp_path, monkeypatch):
    def halve_all_but_one(tensors):
        for name in [name for name, data in tensors.items() if data.ndim == 2][1:]:
            tensors[name] = tensors[name].astype("float16")

    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    write_gguf(
        tmp_path / "model.gguf", tiny_model(MODELS["llama"][1], torch.float32), "llama", change=halve_all_but_one
    )
    lines = []
    resolver.resolve(str(tmp_path / "model.gguf"), lines.append)
    assert not [line for line in lines if "grows" in line]
