"""What a model's ``model_type`` tells without transformers."""

from __future__ import annotations

# Those in the support matrix.
KNOWN_MODEL_TYPES = frozenset({
    "deepseek_v2", "deepseek_v3", "gemma2", "gemma3", "gemma3_text", "gpt2", "granite", "lfm2", "llama", "ministral3",
    "mistral", "mistral3", "mixtral", "olmo2", "opt", "phi", "phi3", "qwen2", "qwen3", "qwen3_5", "qwen3_5_moe",
    "qwen3_5_moe_text", "qwen3_5_text", "qwen3_moe", "qwen3_next", "qwen3_vl", "smollm3",
})  # fmt: skip
PREDICTION_HEAD = "mtp."  # begins the names of its tensors in Qwen's hybrids


def may_have_prediction_head(model_type: object) -> bool:
    """Whether the family stores a multi-token prediction head under ``PREDICTION_HEAD``."""
    return str(model_type).startswith(("qwen3_5", "qwen3_next"))
