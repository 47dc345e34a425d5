"""Writes transformers models as GGUF files, the way llama.cpp's converter does."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import gguf
import numpy as np
from tokenizers import pre_tokenizers

Tensors = dict[str, np.ndarray[Any, Any]]
_PERMUTED = ("llama", "mistral3", "smollm3", "granite")


def gguf_metadata(config: Any, architecture: str) -> dict[str, Any]:
    """Return the metadata that llama.cpp writes for a configuration."""
    metadata: dict[str, Any] = {
        "context_length": config.max_position_embeddings,
        "block_count": config.num_hidden_layers,
        "embedding_length": config.hidden_size,
        "feed_forward_length": getattr(config, "intermediate_size", None) or 4 * config.hidden_size,
        "attention.head_count": config.num_attention_heads,
    }
    if architecture == "gpt2":
        return metadata | {"attention.layer_norm_epsilon": config.layer_norm_epsilon}
    head_dim = getattr(config, "head_dim", None) or config.hidden_size // config.num_attention_heads
    rope = config.rope_parameters.get("full_attention", config.rope_parameters)
    metadata |= {
        "attention.head_count_kv": config.num_key_value_heads,
        "attention.layer_norm_rms_epsilon": config.rms_norm_eps,
        "attention.key_length": head_dim,
        "attention.value_length": head_dim,
        "rope.freq_base": float(rope["rope_theta"]),
    }
    if rope["rope_type"] in ("linear", "yarn"):
        metadata |= {"rope.scaling.type": rope["rope_type"], "rope.scaling.factor": float(rope["factor"])}
    if rope["rope_type"] == "yarn":
        metadata["rope.scaling.original_context_length"] = rope["original_max_position_embeddings"]
        metadata |= {f"rope.scaling.yarn_{key}": float(rope[key]) for key in ("beta_fast", "beta_slow") if key in rope}
    return metadata | _family_metadata(config, architecture)


def _family_metadata(config: Any, architecture: str) -> dict[str, Any]:
    metadata, rope = {}, config.rope_parameters
    if architecture in ("gemma2", "gemma3", "phi3"):
        metadata["attention.sliding_window"] = config.sliding_window or 0
    if config.model_type == "ministral3":
        metadata["rope.scaling.yarn_log_multiplier"] = rope["mscale_all_dim"]
        metadata["attention.temperature_scale"] = rope["llama_4_scaling_beta"]
    if architecture == "smollm3":
        metadata["attention.rope_pattern"] = [bool(flag) for flag in config.no_rope_layers]
    if architecture == "granite":
        metadata |= {"attention.scale": config.attention_multiplier, "embedding_scale": config.embedding_multiplier}
        metadata |= {"residual_scale": config.residual_multiplier, "logit_scale": config.logits_scaling}
    if hasattr(config, "num_experts_per_tok"):
        metadata |= {"expert_count": config.num_local_experts, "expert_used_count": config.num_experts_per_tok}
    if architecture == "qwen3moe":
        metadata["expert_feed_forward_length"] = config.moe_intermediate_size
    if architecture == "gemma2":
        caps = ("attn_logit_softcapping", "final_logit_softcapping")
        metadata |= {cap: float(getattr(config, cap)) for cap in caps}
    return metadata


def gguf_tensors(model: Any, architecture: str) -> Tensors:
    """A model's tensors under llama.cpp's names and in its layout."""
    config = model.config
    kinds = {value: kind for kind, value in gguf.MODEL_ARCH_NAMES.items()}
    names = gguf.get_tensor_name_map(kinds[architecture], config.num_hidden_layers)
    tensors: Tensors = {}
    for hf_name, tensor in model.state_dict().items():
        if hf_name == "lm_head.weight" and config.tie_word_embeddings:
            continue
        if ".experts." in hf_name:
            parts = zip(("gate", "up"), tensor.chunk(2, 1), strict=True) if "gate_up" in hf_name else [("down", tensor)]
            layer = hf_name.split(".")[2]
            tensors |= {f"blk.{layer}.ffn_{kind}_exps.weight": part.contiguous().numpy() for kind, part in parts}
            continue
        gguf_name, data = names.get_name(hf_name, try_suffixes=(".weight", ".bias")), tensor.float().numpy()
        assert gguf_name is not None, hf_name
        if architecture in _PERMUTED and gguf_name.endswith(("attn_q.weight", "attn_k.weight")):
            heads = config.num_attention_heads if "attn_q" in gguf_name else config.num_key_value_heads
            data = data.reshape(heads, 2, -1, data.shape[1]).swapaxes(1, 2).reshape(data.shape)
        if architecture.startswith("gemma") and gguf_name.endswith("norm.weight"):
            data = data + 1
        if architecture == "gpt2" and gguf_name.startswith("blk.") and data.ndim == 2:
            data = data.T
        tensors[gguf_name] = np.ascontiguousarray(data)
    rope = getattr(config, "rope_parameters", None) or {}
    if rope.get("rope_type") == "llama3":
        unscaled = rope["rope_theta"] ** -(np.arange(0, config.head_dim, 2, dtype=np.float32) / config.head_dim)
        tensors["rope_freqs.weight"] = (unscaled / model.model.rotary_emb.inv_freq.numpy()).astype(np.float32)
    return tensors


def write_gguf(
    path: Path,
    model: Any,
    architecture: str,
    *,
    settings: dict[str, Any] | None = None,
    change: Callable[[Tensors], None] = lambda tensors: None,
    split: int = 0,
) -> None:
    """Write a model as the given llama.cpp architecture.

    Args:
        settings: metadata to add or override. A value of None omits the key.
        change: modifies the tensors before they are written. A quantised one is a pair of its bytes and its type.
        split: maximum number of tensors per file, or 0 for a single file.
    """
    tensors = gguf_tensors(model, architecture)
    change(tensors)
    metadata = gguf_metadata(model.config, architecture)
    write_tensors(path, architecture, metadata, model.config.vocab_size, tensors, settings=settings, split=split)


def write_tensors(path, architecture, own_metadata, vocab_size, tensors, *, settings=None, split=0):
    """As ``write_gguf``, given the architecture's own metadata and the tensors as they are stored."""
    writer = gguf.GGUFWriter(path, architecture, split_max_tensors=split)
    vocabulary = sorted(pre_tokenizers.ByteLevel.alphabet())
    vocabulary += [f"{a}{b}" for a in "abcdefgh" for b in "abcdefgh"][: vocab_size - len(vocabulary)]
    metadata = {f"{architecture}.{key}": value for key, value in own_metadata.items()}
    metadata |= {"general.file_type": 0, "tokenizer.ggml.model": "gpt2", "tokenizer.ggml.pre": "gpt-2"}
    metadata |= {f"tokenizer.ggml.{key}_token_id": token_id for token_id, key in enumerate(("padding", "bos", "eos"))}
    merges = [" ".join(token) for token in vocabulary if len(token) == 2]
    metadata |= {"tokenizer.ggml.tokens": vocabulary, "tokenizer.ggml.merges": merges}
    add: dict[type, Callable[[str, Any], None]] = {
        bool: writer.add_bool, int: writer.add_uint32, float: writer.add_float32, str: writer.add_string,
        list: writer.add_array,
    }  # fmt: skip
    for key, value in (metadata | (settings or {})).items():
        if value is not None:
            add[type(value)](key, value)
    for key, data in tensors.items():
        values, kind = data if isinstance(data, tuple) else (data, None)
        writer.add_tensor(key, values, raw_dtype=kind)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
