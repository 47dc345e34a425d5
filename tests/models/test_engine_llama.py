"""The built-in Llama implementation is bitwise identical to the one in transformers."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
import transformers
from paceline.common.types.errors import InvalidRequest
from paceline.engine.layers import attention
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.models import llama
from paceline.engine.prepare import TorchOptions
from paceline.engine.probe import ShapeProbe
from paceline.engine.torch_engine import TorchEngine

from tests.models.engine_tiny import COMMON, configs, greedy_slice, plan, random_tokens, tiny_model

LLAMA3_ROPE = {
    "rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
    "original_max_position_embeddings": 256,
}  # fmt: skip
SHAPES = {
    **{name: configs()[name] for name in ("llama", "odd")},
    "tied": transformers.LlamaConfig(**{**configs()["llama"].to_diff_dict(), "tie_word_embeddings": True}),
    "llama3": transformers.LlamaConfig(**COMMON, head_dim=64, rope_parameters={**LLAMA3_ROPE, "rope_theta": 5e5}),
    "smollm3": transformers.SmolLM3Config(**{**COMMON, "pad_token_id": None}, no_rope_layer_interval=2),
}


def save_model(config: Any, folder: Path) -> Path:
    """Save a tiny model with transformers and return its folder."""
    tiny_model(config, torch.bfloat16).save_pretrained(folder)
    return folder


def load(folder: Path, *, dtype: torch.dtype = torch.bfloat16, layers: int | None = None) -> llama.Llama:
    """Load a model that the built-in Llama implementation must support."""
    config = llama.config_of(folder)
    assert config is not None
    return llama.load(folder, config, dtype=dtype, layers=layers)


@torch.inference_mode()
def compute_logits(
    model: Any, tokens: tuple[int, ...], keep: list[int]
) -> tuple[torch.Tensor, dict[int, dict[str, Any]]]:
    """Return the logits of the rows in ``keep``, and the options that each layer passed to attention."""
    probe = ShapeProbe()
    with attention.use_attention(probe):
        out = model.eval()(
            input_ids=torch.tensor([tokens]),
            position_ids=torch.arange(len(tokens))[None],
            use_cache=False,
            logits_to_keep=torch.tensor(keep),
        )
    return out.logits, probe.options


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("shape", sorted(SHAPES))
def test_logits_match_transformers_bitwise(shape: str, dtype: torch.dtype, tmp_path: Path) -> None:
    folder = save_model(SHAPES[shape], tmp_path)
    theirs, ours = load_model(folder, dtype=dtype), load(folder, dtype=dtype)
    assert ours.dtype == dtype
    attention.register()
    theirs.set_attn_implementation(attention.NAME)
    tokens, keep = random_tokens(3, 70), [0, 40, 69]
    (expected, expected_options), (actual, actual_options) = (
        compute_logits(model, tokens, keep) for model in (theirs, ours)
    )
    assert expected.std() > 0.1
    assert torch.equal(actual, expected)
    assert actual_options == expected_options
    assert ours.generation_config.eos_token_id == theirs.generation_config.eos_token_id
    for name in ("vocab_size", "hidden_size", "max_position_embeddings", "num_hidden_layers"):
        assert getattr(ours.config, name) == getattr(theirs.config, name), name


@pytest.mark.parametrize("shape", ["tied", "smollm3"])
def test_engines_built_from_either_implementation_are_identical(shape: str, tmp_path: Path) -> None:
    folder = save_model(SHAPES[shape], tmp_path)
    options = TorchOptions(kv_tokens=512)
    engines = [
        TorchEngine(model, model_id="tiny", fingerprint="tiny", options=options)
        for model in (load_model(folder, dtype=torch.bfloat16), load(folder))
    ]
    assert engines[0].info == engines[1].info
    logits = []
    for engine in engines:
        assert engine.reserve("a", 200)
        logits.append(engine.forward(plan(greedy_slice("a", 0, random_tokens(3, 200)))))
    assert torch.equal(*logits)


def test_loading_only_the_first_layers(tmp_path: Path) -> None:
    folder = save_model(SHAPES["llama"], tmp_path)
    expected, _ = compute_logits(load(folder, layers=1), random_tokens(3, 20), [19])
    theirs = load_model(folder, dtype=torch.bfloat16, layers=1)
    theirs.set_attn_implementation(attention.NAME)
    assert torch.equal(expected, compute_logits(theirs, random_tokens(3, 20), [19])[0])
    with pytest.raises(InvalidRequest, match="expected at most @layers=2, got @layers=3"):
        load(folder, layers=3)


@pytest.mark.parametrize(
    "change",
    [
        {"model_type": "mistral"},
        {"architectures": ["LlamaModel"]},
        {"hidden_act": "gelu"},
        {"attention_bias": True},
        {"mlp_bias": True},
        {"rope_scaling": {"rope_type": "llama3", "factor": 8.0}},
        {"rope_parameters": {"rope_type": "linear", "rope_theta": 1e4, "factor": 2.0}},
        {"rope_parameters": {"rope_theta": 1e4, "partial_rotary_factor": 0.5}},
        {"quantization_config": {"quant_method": "fp8"}},
        {"what_is_this": 1},
        {"hidden_size": None},
    ],
)
def test_unsupported_configurations_fall_back_to_transformers(change: dict[str, Any], tmp_path: Path) -> None:
    folder = save_model(SHAPES["llama"], tmp_path)
    data = json.loads((folder / "config.json").read_text()) | change
    data = {key: value for key, value in data.items() if value is not None}
    (folder / "config.json").write_text(json.dumps(data))
    assert llama.config_of(folder) is None


@pytest.mark.parametrize(
    "change",
    [
        {"use_sliding_window": True},
        {"sliding_window": 16},
        {"layer_types": ["full_attention", "sliding_attention"]},
        {"no_rope_layers": [1]},
        {"no_rope_layers": [1, "0"]},
        *({key: None} for key in ("no_rope_layers", "rope_parameters", "tie_word_embeddings", "num_key_value_heads")),
    ],
)
def test_smollm3_with_windows_or_its_own_defaults_is_left_to_transformers(change: dict[str, Any]) -> None:
    published = {"architectures": ["SmolLM3ForCausalLM"], "pretraining_tp": 2, "max_window_layers": 28}
    data = SHAPES["smollm3"].to_diff_dict() | published
    assert llama.LlamaConfig.from_json(data) is not None
    changed = {key: value for key, value in (data | change).items() if value is not None}
    assert llama.LlamaConfig.from_json(changed) is None


def test_the_legacy_config_format_is_equivalent(tmp_path: Path) -> None:
    folder = save_model(SHAPES["llama"], tmp_path)
    data = json.loads((folder / "config.json").read_text())
    older = {key: value for key, value in data.items() if key != "rope_parameters"}
    older |= {"rope_theta": data["rope_parameters"]["rope_theta"], "rope_scaling": None, "torch_dtype": "bfloat16"}
    assert llama.LlamaConfig.from_json(older) == llama.LlamaConfig.from_json(data) is not None


@pytest.mark.parametrize(
    "settings",
    [
        {"is_llama_config": True, "rope_interleaved": False, "transformers.js_config": {"dtype": "q4"}},  # SmolLM2
        {"rope_parameters": None, "rope_theta": 5e5, "rope_scaling": LLAMA3_ROPE},  # Llama 3.1
    ],
)
def test_published_configurations_need_no_transformers(settings: dict[str, Any], tmp_path: Path) -> None:
    folder = save_model(SHAPES["llama3"], tmp_path)
    data = json.loads((folder / "config.json").read_text()) | settings
    (folder / "config.json").write_text(json.dumps({key: value for key, value in data.items() if value is not None}))
    theirs = load_model(folder, dtype=torch.bfloat16)
    assert torch.equal(load(folder).model.rotary_emb.inv_freq, theirs.model.rotary_emb.inv_freq)


def test_an_lm_head_in_the_checkpoint_overrides_tied_embeddings(tmp_path: Path) -> None:
    folder = save_model(SHAPES["llama"], tmp_path)
    data = json.loads((folder / "config.json").read_text()) | {"tie_word_embeddings": True}
    (folder / "config.json").write_text(json.dumps(data))
    theirs, ours = load_model(folder, dtype=torch.float32), load(folder, dtype=torch.float32)
    assert torch.equal(ours.lm_head.weight, theirs.lm_head.weight)
    assert not torch.equal(ours.lm_head.weight, ours.model.embed_tokens.weight)


def test_missing_weights_are_named(tmp_path: Path) -> None:
    folder = save_model(SHAPES["llama"], tmp_path)
    data = json.loads((folder / "config.json").read_text()) | {"num_hidden_layers": 3}
    (folder / "config.json").write_text(json.dumps(data))
    with pytest.raises(InvalidRequest, match=r"expected weights for every layer, got none for model\.layers\.2\."):
        load(folder)
