"""GGUF files of Gemma 4 and gpt-oss give the logits of their originals.

The files are written here as llama.cpp's converter writes them. ``python -m bench gguf_families`` uses the real one.
"""

import gguf
import numpy as np
import pytest
import torch
from paceline.common.types.errors import InvalidRequest
from paceline.engine.convert import convert_gguf
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.loader.gguf.checks import check_header

from tests.models.gemma4_and_gpt_oss import save_model
from tests.models.gguf_kit import write_tensors
from tests.models.test_engine_families import TOKENS, assert_matches, load
from tests.models.test_engine_gguf_links import assert_links_equal_a_copy

MXFP4 = gguf.GGMLQuantizationType.MXFP4
OWN_NAMES = {
    "layer_scalar": "layer_output_scale.weight", "self_attn.sinks": "attn_sinks.weight",
    "router.scale": "ffn_gate_inp.scale", "router.per_expert_scale": "ffn_down_exps.scale",
    "experts.gate_up_proj": "ffn_gate_up_exps.weight", "experts.down_proj": "ffn_down_exps.weight",
    "post_attention_layernorm.weight": "post_attention_norm.weight",
}  # fmt: skip


def common_metadata(config):
    return {
        "block_count": config.num_hidden_layers, "context_length": 1024, "embedding_length": 64,
        "attention.head_count": 4, "attention.layer_norm_rms_epsilon": config.rms_norm_eps,
        "attention.sliding_window": 20,
    }  # fmt: skip


def gemma4_metadata(config):
    is_small = bool(config.num_kv_shared_layers)
    mixture = {"expert_count": 6, "expert_used_count": 2, "expert_feed_forward_length": 64}
    sizes = {"attention.key_length": 32, "attention.value_length": 32, "rope.dimension_count": 32}
    return {
        **common_metadata(config), **sizes, **{f"{key}_swa": 16 for key in sizes}, **({} if is_small else mixture),
        "feed_forward_length": [96, 96, 192, 192] if is_small else 96,
        "attention.head_count_kv": 2 if is_small else [2, 1],
        "rope.freq_base": 1e6, "rope.freq_base_swa": 1e4, "final_logit_softcapping": 3.0,
        "attention.shared_kv_layers": config.num_kv_shared_layers,
        "embedding_length_per_layer_input": config.hidden_size_per_layer_input,
        "attention.sliding_window_pattern": [kind == "sliding_attention" for kind in config.layer_types],
    }  # fmt: skip


def gguf_tensors(architecture, weights, num_layers):
    names, tensors = gguf.get_tensor_name_map(architecture, num_layers), {}
    for name, weight in weights.items():
        own = OWN_NAMES.get(name.split(".", 3)[-1])
        stored = f"blk.{name.split('.')[2]}.{own}" if own else names.get_name(name, try_suffixes=(".weight", ".bias"))
        tensors[stored] = np.ascontiguousarray(weight.numpy())
    return tensors


def write_gemma4(family, tmp_path, rope_factors=(1.0,) * 4 + (1e30,) * 12):
    model = save_model(family, tmp_path / "original")
    config, path = model.config.text_config, tmp_path / "model.gguf"
    weights = model.get_decoder().state_dict(prefix="model.")
    tensors = gguf_tensors(gguf.MODEL_ARCH.GEMMA4, weights, config.num_hidden_layers)
    tensors["rope_freqs.weight"] = np.array(rope_factors, np.float32)
    if config.num_kv_shared_layers:  # published files have these, although no layer uses them
        tensors |= {f"blk.2.attn_{kind}.weight": tensors[f"blk.0.attn_{kind}.weight"] for kind in ("k", "v", "k_norm")}
    write_tensors(path, "gemma4", gemma4_metadata(config), config.vocab_size, tensors)
    check_header([path])
    return model, path


@pytest.mark.parametrize("family", ["gemma4_small", "gemma4_moe"])
def test_gemma4(family, tmp_path):
    model, path = write_gemma4(family, tmp_path)
    engine = load(assert_links_equal_a_copy(path))
    assert engine.prepared.portable
    assert_matches(engine, model, TOKENS)


def test_unknown_rope_factors_are_refused(tmp_path):
    _, path = write_gemma4("gemma4_moe", tmp_path, rope_factors=(1.0,) * 4 + (2.0,) * 12)
    with pytest.raises(InvalidRequest, match="factors differ from Gemma 4's"):
        convert_gguf(path, tmp_path / "model")


@torch.inference_mode()
def test_gpt_oss_keeps_its_experts_in_mxfp4(tmp_path):
    model, path = save_model("gpt_oss_mxfp4", tmp_path / "original"), tmp_path / "model.gguf"
    weights = {name: weight for name, weight in model.state_dict().items() if ".experts." not in name}
    tensors = gguf_tensors(gguf.MODEL_ARCH.GPT_OSS, weights, 2)
    for index, layer in enumerate(model.model.layers):
        experts = layer.mlp.experts
        for kind, rows in (("gate", slice(0, None, 2)), ("up", slice(1, None, 2)), ("down", slice(None))):
            source = "down_proj" if kind == "down" else "gate_up_proj"
            values = getattr(experts, source).transpose(1, 2)[:, rows].contiguous().numpy()
            tensors[f"blk.{index}.ffn_{kind}_exps.weight"] = gguf.quantize(values, MXFP4), MXFP4  # which is exact
            tensors[f"blk.{index}.ffn_{kind}_exps.bias"] = getattr(experts, f"{source}_bias")[:, rows].numpy().copy()
    own = {
        "attention.head_count_kv": 2, "attention.key_length": 16, "feed_forward_length": 96, "rope.freq_base": 15e4,
        "rope.scaling.type": "yarn", "rope.scaling.factor": 32.0, "rope.scaling.original_context_length": 32,
        "expert_count": 6, "expert_used_count": 2, "expert_feed_forward_length": 96,
    }  # fmt: skip
    write_tensors(path, "gpt-oss", common_metadata(model.config) | own, model.config.vocab_size, tensors)
    check_header([path])
    folder, tokens = assert_links_equal_a_copy(path), torch.tensor([TOKENS])
    logits = load_model(folder, dtype=torch.float32)(tokens).logits
    torch.testing.assert_close(logits, model(tokens).logits, atol=2e-4, rtol=0)
    assert load(folder).prepared.linears.name.startswith("native blocks")
