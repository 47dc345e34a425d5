"""Reads from a model's configuration what each of its layers caches.

A loaded engine finds the same by running the model (``probe``). This needs neither the weights nor transformers.
"""

from collections.abc import Mapping
from typing import Any

from paceline.engine.kv_cache.shapes import NO_KV, CacheShape, LayerShape, RecurrentShape, limiting_windows
from paceline.engine.loader.checkpoint.model_types import RECURRENT_LAYER_TYPES

Config = Mapping[str, Any]

FULL = "full_attention"
SLIDING = "sliding_attention"
RECURRENT = "recurrent"
_MAX_LAYERS = 4096  # bounds the work for a damaged file
_KINDS = {
    SLIDING: SLIDING,
    "chunked_attention": SLIDING,
    "mamba": RECURRENT,
    **dict.fromkeys(RECURRENT_LAYER_TYPES, RECURRENT),
}
_GEMMA_HEADS = {"head_dim": 256, "num_attention_heads": 8, "num_key_value_heads": 4}
# transformers' defaults, which published configurations leave out.
_DEFAULTS: dict[str, Config] = {
    "cohere2": {"sliding_window_pattern": 4},
    "gemma2": {**_GEMMA_HEADS, "sliding_window_pattern": 2},
    "gemma3": {**_GEMMA_HEADS, "sliding_window_pattern": 6},
    "gemma4": {**_GEMMA_HEADS, "sliding_window_pattern": 6, "global_head_dim": 512, "attention_k_eq_v": False},
    "gpt_oss": {"sliding_window_pattern": 2},
    "olmo3": {"sliding_window_pattern": 4},
    "qwen3_next": {"full_attention_interval": 4},
}


def dimension(config: Config, *names: str, default: int) -> int:
    """Return the first of these settings that is a positive integer."""
    return next((value for name in names if isinstance(value := config.get(name), int) and value > 0), default)


def cache_shape(config: Config, num_layers: int, item_bytes: int) -> CacheShape:
    """Describe the first layers of a language model. Unrecognised dimensions default to those of an 8B model."""
    kinds = layer_kinds(config, num_layers)
    num_stored = dimension(config, "num_hidden_layers", default=num_layers)
    first_shared = max(1, num_stored - dimension(config, "num_kv_shared_layers", default=0))
    layers = [
        _attention_shape(layer_config(config, index, kind)) if kind != RECURRENT and index < first_shared else NO_KV
        for index, kind in enumerate(kinds)
    ]
    if set(layers) == {NO_KV}:  # the engine refuses such a model, with a clearer error than a plan could give
        layers[-1] = _attention_shape(config)
        kinds[-1] = FULL
    window = dimension(config, "sliding_window", default=0)
    windows = {index: window for index, kind in enumerate(kinds) if kind == SLIDING}
    return CacheShape(
        tuple(layers),
        item_bytes,
        limiting_windows(windows, dimension(config, "max_position_embeddings", default=0)),
        (_recurrent_shape(config),) * kinds.count(RECURRENT),
    )


def layer_kinds(config: Config, count: int) -> list[str]:
    config = _with_defaults(config)
    return [_kind(config, index) for index in range(min(count, _MAX_LAYERS))]


def layer_config(config: Config, index: int, kind: str) -> Config:
    """Return the settings of one layer. Gemma 4's layers with full attention have wider and fewer heads."""
    settings = _with_defaults(config)
    if isinstance(by_layer := config.get("per_layer_config"), dict):
        for name, overrides in by_layer.items():
            if str(name).lstrip("0") == str(index).lstrip("0") and isinstance(overrides, dict):
                settings |= overrides
    elif kind == FULL and "global_head_dim" in settings:
        settings["head_dim"] = settings["global_head_dim"]
        if settings.get("attention_k_eq_v", True) and settings.get("num_global_key_value_heads"):
            settings["num_key_value_heads"] = settings["num_global_key_value_heads"]
    return settings


def _with_defaults(config: Config) -> dict[str, Any]:
    family = str(config.get("model_type")).removesuffix("_text")
    return {**_DEFAULTS.get(family, {}), **config}


def _kind(config: Config, index: int) -> str:
    if isinstance(listed := config.get("layer_types"), list) and index < len(listed):
        return _KINDS.get(str(listed[index]), FULL)
    if isinstance(full_layers := config.get("full_attn_idxs"), list):  # LFM2
        return FULL if index in full_layers else RECURRENT
    if period := dimension(config, "full_attention_interval", "attn_layer_period", default=0):
        return RECURRENT if (index + 1) % period else FULL
    if not dimension(config, "sliding_window", default=0) or not config.get("use_sliding_window", True):
        return FULL
    if period := dimension(config, "sliding_window_pattern", default=0):
        return SLIDING if (index + 1) % period else FULL
    return SLIDING if index >= dimension(config, "max_window_layers", default=0) else FULL


def _attention_shape(config: Config) -> LayerShape:
    heads = dimension(config, "num_attention_heads", "n_head", default=32)
    if "kv_lora_rank" in config:  # MLA, whose keys and values are cached in full
        key_dim = sum(dimension(config, name, default=128) for name in ("qk_nope_head_dim", "qk_rope_head_dim"))
        return LayerShape(heads, key_dim, dimension(config, "v_head_dim", default=128))
    hidden = dimension(config, "hidden_size", "n_embd", "d_model", default=4096)
    kv_heads = dimension(config, "num_key_value_heads", default=1 if config.get("multi_query") else heads)
    head_dim = dimension(config, "head_dim", default=max(1, hidden // heads))
    return LayerShape(kv_heads, head_dim, head_dim)


def _recurrent_shape(config: Config) -> RecurrentShape:
    if taps := dimension(config, "conv_L_cache", default=0):  # LFM2
        return RecurrentShape(dimension(config, "hidden_size", default=4096), taps)
    key_heads = dimension(config, "linear_num_key_heads", default=16)
    value_heads = dimension(config, "linear_num_value_heads", default=32)
    key_dim = dimension(config, "linear_key_head_dim", default=128)
    value_dim = dimension(config, "linear_value_head_dim", default=128)
    channels = 2 * key_heads * key_dim + value_heads * value_dim
    taps = dimension(config, "linear_conv_kernel_dim", default=4)
    return RecurrentShape(channels, taps, key_heads, value_heads, key_dim, value_dim)
