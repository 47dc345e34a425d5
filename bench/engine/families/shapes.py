"""The settings and tensors of 4-bit GGUF files of recent models. Mixtures of experts have only their first layers."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

Tensors = dict[str, tuple[str, tuple[int, ...]]]  # the type and the shape, by name

_COMMON = {"context_length": 32768, "attention.layer_norm_rms_epsilon": 1e-6}


@dataclass(frozen=True, slots=True)
class Shapes:
    architecture: str
    settings: Mapping[str, Any]
    tensors: Tensors


def _typed(kind: str, **shapes: tuple[int, ...]) -> Tensors:
    return {f"{name}.weight": (kind, shape) for name, shape in shapes.items()}


def _norms(width: int, *names: str) -> Tensors:
    return _typed("F32", **dict.fromkeys(names, (width,)))


def _in_layer(layer: int, tensors: Tensors) -> Tensors:
    return {f"blk.{layer}.{name}": tensor for name, tensor in tensors.items()}


def _mlp(layer: int, width: int, inner: int, suffix: str = "", experts: tuple[int, ...] = ()) -> Tensors:
    """As in Q4_K_M, half of the down projections have six bits."""
    tensors = _typed("Q4_K", **{f"ffn_{name}{suffix}": (*experts, inner, width) for name in ("gate", "up")})
    return tensors | _typed("Q6_K" if layer % 2 else "Q4_K", **{f"ffn_down{suffix}": (*experts, width, inner)})


def _attention(kind: str, width: int, queries: int, keys: int, outputs: int) -> Tensors:
    return _typed(
        kind, attn_q=(queries, width), attn_k=(keys, width), attn_v=(keys, width), attn_output=(width, outputs)
    )


def _qwen35_mixer(layer: int, width: int, kv_heads: int) -> Tensors:
    if layer % 4 == 3:
        return _attention("Q4_K", width, 8192, 256 * kv_heads, 4096) | _norms(256, "attn_q_norm", "attn_k_norm")
    return {
        **_typed("Q4_K", attn_qkv=(8192, width), attn_gate=(4096, width), ssm_out=(width, 4096)),
        **_typed("Q4_K", ssm_beta=(32, width), ssm_alpha=(32, width)),
        **_typed("F32", ssm_conv1d=(8192, 4), ssm_norm=(128,)),
        **dict.fromkeys(("ssm_a", "ssm_dt.bias"), ("F32", (32,))),
    }


def _qwen35(layers: int, width: int, kv_heads: int, *, has_experts: bool) -> Shapes:
    settings = {
        **_COMMON, "block_count": layers, "embedding_length": width, "full_attention_interval": 4,
        "attention.head_count": 16, "attention.head_count_kv": kv_heads,
        "attention.key_length": 256, "attention.value_length": 256,
        "rope.freq_base": 1e7, "rope.dimension_count": 64, "rope.dimension_sections": [11, 11, 10, 0],
        "ssm.conv_kernel": 4, "ssm.state_size": 128, "ssm.group_count": 16, "ssm.time_step_rank": 32,
        "ssm.inner_size": 4096,
    }  # fmt: skip
    tensors = _typed("Q6_K", token_embd=(248320, width)) | _norms(width, "output_norm")
    for layer in range(layers):
        own = _qwen35_mixer(layer, width, kv_heads) | _norms(width, "attn_norm", "post_attention_norm")
        if has_experts:
            own |= _mlp(layer, width, 512, "_exps", (256,)) | _mlp(layer, width, 512, "_shexp")
            own |= _typed("F32", ffn_gate_inp=(256, width), ffn_gate_inp_shexp=(width,))
        else:
            own |= _mlp(layer, width, 9216)
        tensors |= _in_layer(layer, own)
    if not has_experts:
        return Shapes("qwen35", settings | {"feed_forward_length": 9216}, tensors)
    settings |= {"expert_count": 256, "expert_used_count": 8}
    settings |= {"expert_feed_forward_length": 512, "expert_shared_feed_forward_length": 512}
    return Shapes("qwen35moe", settings, tensors | _typed("Q6_K", output=(248320, width)))


def _with_head(model: Shapes) -> Shapes:
    """Add Qwen's MTP head, which is a further layer like the last."""
    layers, width = model.settings["block_count"], model.settings["embedding_length"]
    last = f"blk.{layers - 1}."
    head = {name.removeprefix(last): tensor for name, tensor in model.tensors.items() if name.startswith(last)}
    head |= _typed("Q8_0", **{"nextn.eh_proj": (width, 2 * width)})
    head |= _norms(width, "nextn.enorm", "nextn.hnorm", "nextn.shared_head_norm")
    settings = {**model.settings, "block_count": layers + 1, "nextn_predict_layers": 1}
    return Shapes(model.architecture, settings, model.tensors | _in_layer(layers, head))


def _gemma4_e4b() -> Shapes:
    layers, shared_layers, width, vocabulary = 42, 18, 2560, 262144
    is_sliding = [layer % 6 != 5 for layer in range(layers)]
    head_dims = ("attention.key_length", "attention.value_length", "rope.dimension_count")
    settings = {
        **_COMMON, "block_count": layers, "embedding_length": width, "feed_forward_length": 10240,
        "attention.head_count": 8, "attention.head_count_kv": 2, "attention.shared_kv_layers": shared_layers,
        "attention.sliding_window": 512, "attention.sliding_window_pattern": is_sliding,
        **dict.fromkeys(head_dims, 512), **{f"{name}_swa": 256 for name in head_dims},
        "rope.freq_base": 1e6, "rope.freq_base_swa": 1e4, "final_logit_softcapping": 30.0,
        "embedding_length_per_layer_input": 256,
    }  # fmt: skip
    tensors = _typed("Q6_K", token_embd=(vocabulary, width), per_layer_token_embd=(vocabulary, 256 * layers))
    tensors |= _typed("Q4_K", per_layer_model_proj=(256 * layers, width))
    tensors |= _norms(width, "output_norm") | _norms(256, "per_layer_proj_norm", "rope_freqs")
    for layer in range(layers):
        dim = 256 if is_sliding[layer] else 512
        own = _attention("Q4_K", width, 8 * dim, 2 * dim, 8 * dim) | _norms(dim, "attn_q_norm", "attn_k_norm")
        own |= _mlp(layer, width, 10240) | _typed("Q4_K", inp_gate=(256, width), proj=(width, 256))
        own |= _norms(width, "attn_norm", "post_attention_norm", "ffn_norm", "post_ffw_norm", "post_norm")
        tensors |= _in_layer(layer, own | _norms(1, "layer_output_scale"))
    return Shapes("gemma4", settings, tensors)


def _gpt_oss(layers: int) -> Shapes:
    width, vocabulary, experts = 2880, 201088, 32
    settings = {
        **_COMMON, "context_length": 131072, "block_count": layers, "embedding_length": width,
        "feed_forward_length": width, "expert_feed_forward_length": width,
        "expert_count": experts, "expert_used_count": 4,
        "attention.head_count": 64, "attention.head_count_kv": 8, "attention.sliding_window": 128,
        "attention.key_length": 64, "attention.value_length": 64, "rope.freq_base": 15e4,
        "rope.scaling.type": "yarn", "rope.scaling.factor": 32.0, "rope.scaling.original_context_length": 4096,
    }  # fmt: skip
    tensors = _typed("Q8_0", token_embd=(vocabulary, width), output=(vocabulary, width)) | _norms(width, "output_norm")
    for layer in range(layers):
        own = _attention("Q8_0", width, 4096, 512, 4096) | _typed("F32", ffn_gate_inp=(experts, width))
        own |= _typed("MXFP4", **{f"ffn_{name}_exps": (experts, width, width) for name in ("gate", "up", "down")})
        own |= {name.replace(".weight", ".bias"): ("F32", shape[:-1]) for name, (_, shape) in own.items()}
        own |= _norms(width, "attn_norm", "post_attention_norm") | _norms(64, "attn_sinks")
        tensors |= _in_layer(layer, own)
    return Shapes("gpt-oss", settings, tensors)


def _qwen3_32b(layers: int) -> Shapes:
    width, inner, vocabulary = 5120, 25600, 151936
    settings = {
        **_COMMON, "block_count": layers, "embedding_length": width, "feed_forward_length": inner,
        "attention.head_count": 64, "attention.head_count_kv": 8,
        "attention.key_length": 128, "attention.value_length": 128, "rope.freq_base": 1e6,
    }  # fmt: skip
    tensors = _typed("Q4_K", token_embd=(vocabulary, width)) | _typed("Q6_K", output=(vocabulary, width))
    tensors |= _norms(width, "output_norm")
    for layer in range(layers):
        own = _attention("Q4_K", width, 8192, 1024, 8192) | _norms(128, "attn_q_norm", "attn_k_norm")
        own |= _mlp(layer, width, inner) | _norms(width, "attn_norm", "ffn_norm")
        tensors |= _in_layer(layer, own)
    return Shapes("qwen3", settings, tensors)


MODELS = {
    "Qwen3.5-4B": _qwen35(32, 2560, 4, has_experts=False),
    "Qwen3.5-35B-A3B": _qwen35(8, 2048, 2, has_experts=True),  # of 40 layers
    "Gemma-4-E4B": _gemma4_e4b(),
    "gpt-oss-20b": _gpt_oss(6),  # of 24 layers
}
WITH_HEAD = "Qwen3.5-4B-MTP"  # a file of its own, because ik_llama.cpp cannot load it
LARGE = "random-16GB"  # with 52 of the 64 layers of Qwen3-32B
NARROW_HYBRID = "narrow-hybrid"  # 4 of the 32 layers of Qwen3.5-4B, at a tenth of their width
FILES = MODELS | {
    NARROW_HYBRID: _qwen35(4, 256, 4, has_experts=False),
    LARGE: _qwen3_32b(52),
    WITH_HEAD: _with_head(MODELS["Qwen3.5-4B"]),
}
