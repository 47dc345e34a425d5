"""Tiny Gemma 4 and gpt-oss models, saved as their publishers save them."""

import json

import torch
import transformers
from paceline.engine.fake.engine import fake_tokenizer_files
from safetensors.torch import load_file, save_file
from transformers.integrations.mxfp4 import convert_moe_packed_tensors

from tests.models.engine_tiny import COMMON

SIZES = {**COMMON, "hidden_size": 64, "intermediate_size": 96, "head_dim": 16, "sliding_window": 20}
ALIGNED = {**SIZES, "hidden_size": 256, "intermediate_size": 256, "head_dim": 64, "initializer_range": 0.05}
YARN = {"rope_type": "yarn", "factor": 32.0, "truncate": False, "original_max_position_embeddings": 32}
FAMILIES = ("gemma4_small", "gemma4_moe", "gemma4_unified", "gpt_oss", "gpt_oss_mxfp4")
_VISION = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
_VISION |= {"num_key_value_heads": 2, "head_dim": 8, "position_embedding_size": 4}


def config_of(family, sizes=SIZES):
    if family.startswith("gpt_oss"):
        settings = {"rope_parameters": dict(YARN), **sizes}
        return transformers.GptOssConfig(**settings, num_local_experts=6, num_experts_per_tok=2)
    pattern = ["sliding_attention", "full_attention"]
    text = {**sizes, "global_head_dim": 2 * sizes["head_dim"], "final_logit_softcapping": 3.0, "layer_types": pattern}
    if family == "gemma4_small":  # like E2B
        text |= {"num_hidden_layers": 4, "layer_types": 2 * pattern, "num_kv_shared_layers": 2}
        text |= {"hidden_size_per_layer_input": 32, "vocab_size_per_layer_input": sizes["vocab_size"]}
        return transformers.Gemma4Config(text_config=text | {"use_double_wide_mlp": True}, vision_config=_VISION)
    text |= {"attention_k_eq_v": True, "num_global_key_value_heads": 1}
    if family == "gemma4_unified":  # like 12B
        vision = {"mm_embed_dim": 16, "output_proj_dims": 16, "mm_posemb_size": 4}
        return transformers.Gemma4UnifiedConfig(text_config=text, vision_config=vision, audio_config={})
    text |= {"enable_moe_block": True, "num_experts": 6, "top_k_experts": 2, "hidden_size_per_layer_input": 0}
    text["moe_intermediate_size"] = sizes["hidden_size"]
    return transformers.Gemma4Config(text_config=text, vision_config=_VISION)


def _randomise(model):
    """transformers starts norms, scales, sinks and biases at values that would hide a fault."""
    for name, tensor in model.state_dict().items():
        if name.endswith("q_norm.weight"):
            tensor.normal_(0.3, 0.05)  # Gemma 4 does not scale its attention scores
        elif "norm" in name or name.endswith(("scale", "scalar")):
            tensor.normal_(1, 0.2)
        elif name.endswith(("sinks", "gate_up_proj_bias")):
            tensor.normal_(std=4)  # some exceed the activation's limit
        elif name.endswith("bias"):
            tensor.normal_(std=0.2)


def _quantise_experts(model):
    """Give the experts random MXFP4 values, and return their published tensors."""
    published = {}
    for name, weight in model.state_dict().items():
        if name.endswith(("experts.gate_up_proj", "experts.down_proj")):
            count, inputs, outputs = weight.shape
            blocks = torch.randint(256, (count, outputs, inputs // 32, 16), dtype=torch.uint8)
            scales = torch.randint(119, 122, blocks.shape[:-1], dtype=torch.uint8)
            weight.copy_(convert_moe_packed_tensors(blocks, scales))
            published |= {f"{name}_blocks": blocks, f"{name}_scales": scales}
    return published


def save_model(family, folder, sizes=SIZES, tokenizer_files=None):
    config = config_of(family, sizes)
    auto = transformers.AutoModelForImageTextToText if "gemma" in family else transformers.AutoModelForCausalLM
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = auto.from_config(config).eval()
        _randomise(model)
        extra = _quantise_experts(model) if family.endswith("mxfp4") else {}
    model.save_pretrained(folder)
    tensors = load_file(folder / "model.safetensors")
    if extra:
        settings = json.loads((folder / "config.json").read_text())
        (folder / "config.json").write_text(json.dumps(settings | {"quantization_config": {"quant_method": "mxfp4"}}))
    if family == "gemma4_small":  # the layers that share keys and values still have their own weights
        unused = [name for name in tensors if "language_model.layers.0.self_attn.k_" in name]
        extra = {name.replace("layers.0", "layers.2"): tensors[name].clone() for name in unused}
    kept = {name: tensor for name, tensor in tensors.items() if f"{name}_blocks" not in extra}
    save_file(kept | extra, folder / "model.safetensors", {"format": "pt"})
    for name, content in (tokenizer_files or fake_tokenizer_files()).items():
        (folder / name).write_bytes(content)
    return model
