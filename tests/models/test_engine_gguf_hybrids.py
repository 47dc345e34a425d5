"""GGUF files of models with recurrent layers give the logits of their originals.

The files are written here, after reading llama.cpp's converter. ``python -m bench gguf_families`` uses the real one.
"""

import copy

import gguf
import numpy as np
import pytest
import torch
from paceline.engine.loader import resolver
from paceline.engine.loader.checkpoint.hugging_face import load_model
from paceline.engine.loader.gguf.checks import check_header
from paceline.engine.loader.identity import fingerprint

from tests.models.engine_tiny import random_tokens
from tests.models.gguf_kit import write_tensors
from tests.models.hybrids import ALIGNED, FAMILIES, Head, hybrid_model
from tests.models.test_engine_families import assert_matches, load, logits_of
from tests.models.test_engine_gguf_links import assert_links_equal_a_copy
from tests.models.test_mtp_head import expected_logits, served_logits

ARCHITECTURES = {"qwen3_5": "qwen35", "qwen3_5_moe": "qwen35moe", "qwen3_next": "qwen3next", "lfm2": "lfm2"}
KEY_HEADS, GROUP, DIM, LAYERS = 2, 2, 64, 3
Q8_0 = gguf.GGMLQuantizationType.Q8_0
TOKENS = random_tokens(1, 41)
HEAD_NAMES = {
    "fc": "eh_proj",
    "pre_fc_norm_embedding": "enorm",
    "pre_fc_norm_hidden": "hnorm",
    "norm": "shared_head_norm",
}
OWN_NAMES = {
    "post_attention_layernorm.weight": "post_attention_norm.weight", "A_log": "ssm_a", "dt_bias": "ssm_dt.bias",
    "in_proj_qkv.weight": "attn_qkv.weight", "in_proj_z.weight": "attn_gate.weight",
    "in_proj_a.weight": "ssm_alpha.weight", "in_proj_b.weight": "ssm_beta.weight",
    "experts.gate_up_proj": "ffn_gate_up_exps.weight", "experts.down_proj": "ffn_down_exps.weight",
    "in_proj_qkvz.weight": "attn_qkv_gate.weight", "in_proj_ba.weight": "ssm_ba.weight",
}  # fmt: skip


def metadata(family, config):
    common = {
        "context_length": 4096, "embedding_length": 256, "attention.head_count": 4, "rope.freq_base": 1e4,
        "feed_forward_length": 256,
    }  # fmt: skip
    if family == "lfm2":
        own = {"block_count": LAYERS, "attention.head_count_kv": [0, 2, 0], "shortconv.l_cache": 3}
        rope = {"rope.freq_base": float(config.rope_parameters["rope_theta"])}
        return common | own | rope | {"attention.layer_norm_rms_epsilon": config.norm_eps}
    own = {
        "block_count": LAYERS + 1, "nextn_predict_layers": 1, "full_attention_interval": 2,
        "attention.key_length": 64, "rope.dimension_count": 32, "attention.layer_norm_rms_epsilon": config.rms_norm_eps,
        "ssm.conv_kernel": 4, "ssm.state_size": DIM, "ssm.group_count": KEY_HEADS, "ssm.time_step_rank": 4,
        "ssm.inner_size": 4 * DIM, "attention.head_count_kv": 2,
    }  # fmt: skip
    mixture = {"expert_count": 6, "expert_used_count": 2}
    mixture |= {"expert_feed_forward_length": 256, "expert_shared_feed_forward_length": 256}
    return common | own | ({} if family == "qwen3_5" else mixture)


def tiled(rows):
    return rows.reshape(KEY_HEADS, GROUP, -1).transpose(0, 1).reshape(rows.shape)


def stored_form(family, name, weight):
    weight, keys = weight.squeeze(), 2 * KEY_HEADS * DIM
    if family != "lfm2" and "norm" in name and "linear_attn" not in name:
        return weight + 1
    weight = -weight.exp() if name.endswith("A_log") else weight
    if "in_proj_qkvz" in name:
        parts = weight.view(KEY_HEADS, -1, 256).split([DIM, DIM, GROUP * DIM, GROUP * DIM], 1)
        return torch.cat([part.flatten(0, 1) for part in parts])
    if family == "qwen3_next" or "linear_attn" not in name or "norm" in name:
        return weight
    if "conv1d" in name or "in_proj_qkv" in name:
        return torch.cat([weight[:keys], tiled(weight[keys:])])
    return tiled(weight.t()).t() if "out_proj" in name else tiled(weight)


def gguf_tensors(family, model, head):
    kinds = {name: kind for kind, name in gguf.MODEL_ARCH_NAMES.items()}
    names = gguf.get_tensor_name_map(kinds[ARCHITECTURES[family]], LAYERS + 1)
    weights = {name.replace("language_model.", ""): w for name, w in model.state_dict().items() if "visual" not in name}
    tensors = {}
    for name, weight in head.state_dict().items() if head else ():
        if name.startswith("layers.0."):
            weights[name.replace("layers.0.", f"model.layers.{LAYERS}.")] = weight
        else:
            stored = stored_form(family, name, weight)
            tensors[f"blk.{LAYERS}.nextn.{HEAD_NAMES[name.removesuffix('.weight')]}.weight"] = stored
    for name, weight in weights.items():
        own = next((f"blk.{name.split('.')[2]}.{OWN_NAMES[end]}" for end in OWN_NAMES if name.endswith(end)), None)
        tensors[own or names.get_name(name, try_suffixes=(".weight",))] = stored_form(family, name, weight)
    return {name: np.ascontiguousarray(tensor.numpy()) for name, tensor in tensors.items()}


def write(path, family, model, head, change=lambda tensors: tensors):
    config = copy.deepcopy(model.config.get_text_config())
    tensors = change(gguf_tensors(family, model, head))
    write_tensors(path, ARCHITECTURES[family], metadata(family, config), config.vocab_size, tensors)
    check_header([path])
    return assert_links_equal_a_copy(path)


@pytest.mark.parametrize("family", FAMILIES)
def test_an_unquantised_file_gives_the_original_logits_and_drafts(family, tmp_path):
    model = hybrid_model(family, ALIGNED)
    head = None if family == "lfm2" else Head(model)
    folder = write(tmp_path / "model.gguf", family, model, head)
    assert_matches(load(folder), model, TOKENS)
    if head is not None:
        expected = expected_logits(model, head, TOKENS)
        torch.testing.assert_close(served_logits(folder, TOKENS), expected, atol=3e-4, rtol=0)


@pytest.mark.parametrize(("family", "is_copy"), [("qwen3_5", True), ("qwen3_5_moe", False)])
def test_an_unquantised_file_is_fetched_even_if_it_cannot_be_expanded(family, is_copy, tmp_path, monkeypatch):
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "cache"))
    model = hybrid_model(family, ALIGNED)
    path = tmp_path / "model.gguf"
    write(path, family, model, None)
    lines = []
    folder = resolver.fetch(str(path), lines.append)
    assert_matches(load(folder), model, TOKENS)
    assert any(folder.glob("*.safetensors")) == is_copy
    assert any("only Paceline can read" in line for line in lines) != is_copy


def is_quantised(name, shape):
    is_router = any(part in name for part in ("mlp.gate.", "shared_expert_gate", "ffn_gate_inp"))
    return len(shape) > 1 and shape[-1] % 32 == 0 and not is_router


def to_q8_0(tensors):
    matrices = [name for name, data in tensors.items() if is_quantised(name, data.shape)]
    return tensors | {name: (gguf.quantize(tensors[name], Q8_0), Q8_0) for name in matrices}


@pytest.mark.parametrize("quantise", [dict, to_q8_0], ids=["F32", "Q8_0"])
def test_an_early_qwen3_next_file_has_the_weights_of_a_later_one(quantise, tmp_path):
    model = hybrid_model("qwen3_next", ALIGNED)

    def as_in_the_checkpoint(tensors):
        for layer in (0, 2):
            del tensors[f"blk.{layer}.attn_qkv_gate.weight"]
            projection = model.model.layers[layer].linear_attn.in_proj_qkvz
            tensors[f"blk.{layer}.ssm_in.weight"] = projection.weight.detach().numpy()
        return quantise(tensors)

    (tmp_path / "early").mkdir()
    early = write(tmp_path / "early" / "model.gguf", "qwen3_next", model, None, as_in_the_checkpoint)
    later = write(tmp_path / "model.gguf", "qwen3_next", model, None, quantise)
    assert fingerprint(early) == fingerprint(later)


@torch.inference_mode()
@pytest.mark.parametrize("family", FAMILIES)
def test_a_quantised_file_without_the_head_that_it_declares_stays_in_blocks(family, tmp_path):
    model = hybrid_model(family, ALIGNED)
    for name, weight in model.named_parameters():
        if is_quantised(name, weight.shape):  # so that the file holds the same values
            weight.copy_(torch.from_numpy(gguf.dequantize(gguf.quantize(weight.detach().numpy(), Q8_0), Q8_0)))
    folder, tokens = write(tmp_path / "model.gguf", family, model, None, to_q8_0), torch.tensor([TOKENS])
    expected = model(input_ids=tokens).logits[0]
    torch.testing.assert_close(load_model(folder, dtype=torch.float32)(tokens).logits[0], expected, atol=3e-4, rtol=0)
    engine = load(folder)
    assert engine.prepared.linears.name.startswith("native blocks")
    assert engine.prepared.portable
    # Activations are rounded to 8 bits, which also changes the experts of some rows, and so the rows after them.
    assert ((logits_of(engine, TOKENS) - expected).std(1) / expected.std()).quantile(0.25) < 0.1
