"""Finds the speculation head that a checkpoint carries beside its target. Imports neither vLLM nor torch."""

from pathlib import Path
from typing import NamedTuple

from paceline.common.types.params import MAX_DRAFT_TOKENS
from paceline.engine.loader.checkpoint.model_files import CONFIG, read_json, stored_tensor_names
from paceline.local.gpu.speedup import HEAD_KINDS

# The model types whose head vLLM is known to load. It would refuse to start with any other.
_MTP_TYPES = (
    "deepseek_v3",
    "deepseek_v32",
    "deepseek_v4",
    "glm4_moe",
    "glm4_moe_lite",
    "glm5_next",
    "glm_moe_dsa",
    "nemotron_h",
    "qwen3_next",
    "qwen3_5",
    "qwen3_5_moe",
    "qwen3_5_moe_text",
    "qwen3_5_text",
    "qwen4_exp",
)
_DSPARK_TYPES = ("deepseek_v4", "deepseek_v41")
HEAD_MODEL_TYPES = (*_MTP_TYPES, *_DSPARK_TYPES)


class OwnHead(NamedTuple):
    method: str  # vLLM's name
    num_tokens: int


def find_own_head(folder: Path) -> OwnHead | None:
    """The weights decide, because fine-tunes and quantised copies often drop the head but keep its settings."""
    config = read_json(folder / CONFIG)
    model_type, block_size = config.get("model_type"), config.get("dspark_block_size")
    if model_type not in HEAD_MODEL_TYPES:
        return None
    parts = {part for name in stored_tensor_names(folder) for part in name.split(".")}
    if "markov_head" in parts:
        if model_type in _DSPARK_TYPES and type(block_size) is int and 1 <= block_size <= MAX_DRAFT_TOKENS:
            return OwnHead("dspark", block_size)
        return None
    nested = config.get("text_config")
    is_declared = (nested if isinstance(nested, dict) else config).get("num_nextn_predict_layers")
    if model_type == "nemotron_h" and not is_declared:  # vLLM recognises this family's head only by the setting
        return None
    has_mtp = "mtp" in parts or ("eh_proj" in parts and is_declared)
    return OwnHead("mtp", HEAD_KINDS["mtp"].num_tokens) if has_mtp and model_type in _MTP_TYPES else None
