"""The settings of published models that determine their caches."""

from typing import Any

from paceline.engine.kv_cache.plan import KvCosts
from paceline.engine.loader.checkpoint.cache_shape import cache_shape

STEP_TOKENS = 256  # the verifier's default

CONFIGS: dict[str, dict[str, Any]] = {
    "Gemma 4 E4B": {
        "model_type": "gemma4_text",
        "max_position_embeddings": 131072,
        "num_hidden_layers": 42,
        "num_kv_shared_layers": 18,
        "num_key_value_heads": 2,
        "head_dim": 256,
        "global_head_dim": 512,
        "sliding_window": 512,
    },
    "Gemma 4 31B": {
        "model_type": "gemma4_text",
        "max_position_embeddings": 262144,
        "num_hidden_layers": 60,
        "num_key_value_heads": 16,
        "num_global_key_value_heads": 4,
        "attention_k_eq_v": True,
        "head_dim": 256,
        "global_head_dim": 512,
        "sliding_window": 1024,
    },
    "gpt-oss-20b": {
        "model_type": "gpt_oss",
        "max_position_embeddings": 131072,
        "num_hidden_layers": 24,
        "num_key_value_heads": 8,
        "head_dim": 64,
        "sliding_window": 128,
    },
    "Qwen3.5-4B": {
        "model_type": "qwen3_5_text",
        "max_position_embeddings": 262144,
        "num_hidden_layers": 32,
        "full_attention_interval": 4,
        "num_key_value_heads": 4,
        "head_dim": 256,
        "linear_num_key_heads": 16,
        "linear_num_value_heads": 32,
        "linear_key_head_dim": 128,
        "linear_value_head_dim": 128,
    },
}
WINDOWED = [name for name, config in CONFIGS.items() if "sliding_window" in config]


def costs_of(name: str) -> KvCosts:
    config = CONFIGS[name]
    return KvCosts(cache_shape(config, config["num_hidden_layers"], item_bytes=2), step_tokens=STEP_TOKENS)


def bytes_read(name: str, tokens: int) -> int:
    """Return the keys and values that a step reads after so many tokens."""
    shape = costs_of(name).shape
    spans = (min(tokens, shape.windows.get(index, tokens)) for index in range(len(shape.layers)))
    return sum(span * layer.width for span, layer in zip(spans, shape.layers, strict=True)) * shape.item_bytes
