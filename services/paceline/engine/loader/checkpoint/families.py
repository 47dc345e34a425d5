"""What the loader must know about model families beyond transformers' causal language models."""

import re
from collections.abc import Iterable
from typing import Any

from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader.checkpoint.model_types import PREDICTION_HEAD, may_have_prediction_head

_VISION = re.compile(r"(model\.)?(vision_tower|multi_modal_projector|visual)\.")
_VISION_AND_AUDIO = re.compile(r"(model\.)?((vision|audio)_tower|embed_(vision|audio)|vision_embedder)\.")
_SMOLVLM_VISION = re.compile(r"model\.(vision_model|connector)\.")
_MULTIMODAL = {  # their tensors that are not the language model's
    **dict.fromkeys(("idefics3", "smolvlm"), _SMOLVLM_VISION),
    **dict.fromkeys(("gemma3", "mistral3", "qwen3_vl", "qwen3_5", "qwen3_5_moe"), _VISION),
    **dict.fromkeys(("gemma4", "gemma4_unified"), _VISION_AND_AUDIO),
}
_TEXT_PREFIX = re.compile(
    r"^(language_model\.model|model\.language_model|model\.text_model)\.|^language_model\.(?=lm_head)"
)
_MIXTRAL_NAMES = {".block_sparse_moe.": ".mlp.", ".w1.": ".gate_proj.", ".w3.": ".up_proj.", ".w2.": ".down_proj."}


def text_config(config: Any) -> Any:
    """Return the configuration of the language model in a multimodal one that is supported, and any other unchanged."""
    if config.model_type not in _MULTIMODAL:
        return config
    text = config.get_text_config()
    if text.model_type == "qwen3_vl_text":
        # Without images, the three components of its rotary position are equal, which leaves Qwen3.
        from transformers import Qwen3Config  # noqa: PLC0415  # slow to import

        settings = {key: value for key, value in text.to_dict().items() if key != "model_type"}
        rope = {key: value for key, value in text.rope_parameters.items() if not key.startswith("mrope_")}
        text = Qwen3Config(**{**settings, "rope_parameters": rope})
    text.tie_word_embeddings = any(getattr(part, "tie_word_embeddings", False) for part in (config, text))
    return text


def num_prediction_layers(config: Any) -> int:
    """Count the multi-token prediction layers that follow a checkpoint's decoder layers, and are not loaded."""
    count = getattr(config, "num_nextn_predict_layers", 0)
    return count if isinstance(count, int) else 0


def tensor_names(model_type: object, stored_names: Iterable[str]) -> dict[str, str]:
    """Map the language model's names for its tensors to those in the checkpoint. Other parts are left out.

    Raises InvalidRequest if two tensors have the same meaning.
    """
    names: dict[str, str] = {}
    for stored in stored_names:
        name = stored
        if stored.startswith(PREDICTION_HEAD) and may_have_prediction_head(model_type):
            continue
        if left_out := _MULTIMODAL.get(str(model_type)):
            if left_out.match(stored):
                continue
            name = _TEXT_PREFIX.sub(lambda match: "model." if match[1] else "", stored)
        if model_type == "mixtral":
            for old, new in _MIXTRAL_NAMES.items():
                name = name.replace(old, new)
        if names.setdefault(name, stored) != stored:
            raise InvalidRequest("model", expected=f"{name} once", got=sorted((names[name], stored)))
    return names
