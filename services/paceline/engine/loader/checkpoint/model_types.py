"""What a model's ``model_type`` tells without transformers."""

from collections.abc import Mapping
from typing import Any

# Those in the support matrix.
KNOWN_MODEL_TYPES = frozenset({
    "deepseek_v2", "deepseek_v3", "gemma2", "gemma3", "gemma3_text", "gpt2", "granite", "lfm2", "llama", "ministral3",
    "mistral", "mistral3", "mixtral", "olmo2", "opt", "phi", "phi3", "qwen2", "qwen3", "qwen3_5", "qwen3_5_moe",
    "qwen3_5_moe_text", "qwen3_5_text", "qwen3_moe", "qwen3_next", "qwen3_vl", "smollm3",
    "gemma4", "gemma4_text", "gemma4_unified", "gemma4_unified_text", "gpt_oss", "olmo3", "idefics3", "smolvlm",
})  # fmt: skip
OWN_MODEL_TYPES = ("llama", "smollm3")  # ``models.llama`` defines them
RECURRENT_LAYER_TYPES = frozenset({"conv", "linear_attention"})  # other families use these names for other layers
PREDICTION_HEAD = "mtp."  # begins the names of its tensors in Qwen's hybrids


def has_mxfp4_experts(config: Mapping[str, Any]) -> bool:
    """Whether a config.json is that of gpt-oss as it is published."""
    quantisation = config.get("quantization_config")
    method = quantisation.get("quant_method") if isinstance(quantisation, dict) else None
    return (config.get("model_type"), method) == ("gpt_oss", "mxfp4")


def may_have_prediction_head(model_type: object) -> bool:
    """Whether the family stores a multi-token prediction head under ``PREDICTION_HEAD``."""
    return str(model_type).startswith(("qwen3_5", "qwen3_next"))
