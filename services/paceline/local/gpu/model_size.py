"""The memory that a model takes on each GPU of a vLLM engine. It differs from the native engine's footprint."""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

from paceline.engine.loader.checkpoint.cache_shape import FULL, RECURRENT, SLIDING, layer_config, layer_kinds
from paceline.engine.loader.footprint import bytes_per_value
from paceline.local.checkpoint import Checkpoint
from paceline.local.gpu.inventory import Gpu
from paceline.local.vllm_launch import max_num_batched_tokens, num_ranks, value_of

FOUR_BIT_BYTES = 0.53  # per weight, with scales
STEP_TOKENS = 2048  # vLLM's default on all but the largest GPUs
_STEPS_IN_FLIGHT = 2  # pages that leave a sliding window are freed only when their step has ended
_FALLBACK_CONTEXT = 2048  # vLLM's, for a model that names none
_STATE_VALUE_BYTES = 4


@dataclass(frozen=True, slots=True)
class ModelSize:
    """In bytes on one GPU, apart from the counts."""

    weights: int
    full_per_token: int  # in layers that attend to the whole context
    sliding_per_token: int
    window_tokens: int
    state_bytes: int  # of one state of all recurrent layers
    vocab_size: int
    hidden_size: int
    default_context: int
    step_tokens: int = STEP_TOKENS

    def kv_bytes(self, tokens: int) -> int:
        """Return the KV cache of one request."""
        sliding_tokens = min(tokens, self.window_tokens + _STEPS_IN_FLIGHT * self.step_tokens)
        return tokens * self.full_per_token + sliding_tokens * self.sliding_per_token


def model_size(model: Checkpoint, dtype: str, args: Sequence[str]) -> ModelSize:
    """``args`` are vLLM's. A dimension that the configuration lacks counts as 0, so that it causes no refusal."""
    dtype = value_of(args, "--dtype") or dtype
    value_bytes = bytes_per_value("float32" if dtype == "float" else dtype)
    has_quantised_cache = (value_of(args, "--kv-cache-dtype") or "auto") not in {"auto", "float16", "bfloat16"}
    ranks = num_ranks(args)
    cache_value_bytes = 1 if has_quantised_cache else value_bytes
    kinds = _cached_layers(model)
    token_bytes: Counter[str] = Counter()
    for index, kind in enumerate(kinds):
        layer = replace(model, config=layer_config(model.config, index, kind))
        token_bytes[kind] += int(_kv_width(layer, ranks) * cache_value_bytes)
    original_context = model.size("original_max_position_embeddings") if model.rope_type == "longrope" else 0
    return ModelSize(
        weights=_weight_bytes(model, value_bytes, value_of(args, "--quantization", "-q")) // ranks,
        full_per_token=token_bytes[FULL],
        sliding_per_token=token_bytes[SLIDING],
        window_tokens=model.size("sliding_window", "attention_chunk_size"),
        state_bytes=kinds.count(RECURRENT) * _state_values(model) * _STATE_VALUE_BYTES // ranks,
        vocab_size=model.size("vocab_size"),
        hidden_size=model.size("hidden_size", "n_embd"),
        default_context=original_context or model.max_context or _FALLBACK_CONTEXT,
    )


def vllm_step_tokens(args: Sequence[str], gpu: Gpu) -> int:
    """Return vLLM's --max-num-batched-tokens, whose default depends on the card."""
    if given := max_num_batched_tokens(args):
        return given
    if gpu.total_bytes >= 160 << 30:
        return 16384
    is_fast = not any(name in gpu.name.lower() for name in ("a100", "gb10"))
    return 8192 if is_fast and gpu.total_bytes >= 70 << 30 else STEP_TOKENS


def quantised_bytes(model: Checkpoint, bytes_per_weight: float) -> int:
    """The embedding and the output head keep 16 bits."""
    num_tables = 1 if model.config.get("tie_word_embeddings", True) else 2
    unquantised = min(model.parameters, num_tables * model.size("vocab_size") * model.size("hidden_size"))
    return int(2 * unquantised + (model.parameters - unquantised) * bytes_per_weight)


def _weight_bytes(model: Checkpoint, value_bytes: float, quantisation: str | None) -> int:
    if model.quantised_bytes:
        return model.quantised_bytes
    if quantisation in {None, "None"}:
        return int(model.parameters * value_bytes)
    return quantised_bytes(model, 1 if "8" in str(quantisation) else FOUR_BIT_BYTES)


def _kv_width(model: Checkpoint, ranks: int) -> int:
    if latent := model.size("kv_lora_rank"):  # MLA, whose latent vector every rank holds
        return latent + model.size("qk_rope_head_dim")
    heads = model.size("num_attention_heads", "n_head") or 1
    head_dim = model.size("head_dim") or model.size("hidden_size", "n_embd") // heads
    kv_heads = model.size("num_key_value_heads", "num_kv_heads") or (1 if model.config.get("multi_query") else heads)
    return 2 * math.ceil(kv_heads / ranks) * head_dim


def _state_values(model: Checkpoint) -> int:
    """Count the values of a Gated DeltaNet or Mamba2 layer. Convolution states are negligible."""
    heads = model.size("linear_num_value_heads", "mamba_n_heads", "mamba_num_heads")
    head_dim = model.size("linear_value_head_dim", "mamba_d_head", "mamba_head_dim")
    return heads * head_dim * model.size("linear_key_head_dim", "mamba_d_state", "ssm_state_size")


def _cached_layers(model: Checkpoint) -> list[str]:
    """Return the kinds of the layers that have a cache of their own."""
    if isinstance(pattern := model.config.get("hybrid_override_pattern"), str):  # Nemotron-H
        return [FULL] * pattern.count("*") + [RECURRENT] * pattern.count("M")
    count = model.size("num_hidden_layers", "n_layer", "num_layers") - model.size("num_kv_shared_layers")
    return layer_kinds(model.config, count)
