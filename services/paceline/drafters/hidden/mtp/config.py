"""Recognises a model folder with an MTP head, and reads the head's sizes. Does not import torch."""

from dataclasses import dataclass
from pathlib import Path

from paceline.common.types.errors import InvalidRequest
from paceline.drafters.hidden.base_config import get_field
from paceline.engine.loader.checkpoint.model_files import CONFIG, read_json, stored_tensor_names
from paceline.engine.loader.checkpoint.model_types import PREDICTION_HEAD, may_have_prediction_head
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.resolver import LocalModel

MTP = "mtp"
DRAFT_TOKENS = 5  # at most; one layer drafts them all, so acceptance falls quickly
PROJECTION_TENSOR = f"{PREDICTION_HEAD}fc.weight"
_LM_HEAD_BITS = 8 + 2


@dataclass(frozen=True, slots=True)
class MtpConfig:
    hidden_size: int
    vocab_size: int
    num_target_layers: int
    rms_norm_eps: float
    max_position_embeddings: int

    drafter = MTP
    draft_tokens = DRAFT_TOKENS
    block_size = DRAFT_TOKENS  # the KV cache positions that drafting needs beyond the context


def has_head(folder: Path) -> bool:
    """The weights decide, because fine-tunes and quantised copies often drop the head but keep its settings."""
    try:
        model_type = read_json(folder / CONFIG).get("model_type")
    except InvalidRequest:
        return False
    return may_have_prediction_head(model_type) and PROJECTION_TENSOR in stored_tensor_names(folder)


def read_config(folder: Path) -> MtpConfig:
    """Raises InvalidRequest."""
    if not has_head(folder):
        raise InvalidRequest("drafter", expected="a Qwen3.5 or Qwen3-Next model with its MTP head", got=str(folder))
    data = read_json(folder / CONFIG)
    text = get_field(data, "text_config", dict, data)
    return MtpConfig(
        hidden_size=get_field(text, "hidden_size", int),
        vocab_size=get_field(text, "vocab_size", int),
        num_target_layers=get_field(text, "num_hidden_layers", int),
        rms_norm_eps=get_field(text, "rms_norm_eps", float, 1e-6),
        max_position_embeddings=get_field(text, "max_position_embeddings", int, 32768),
    )


def memory_bytes(target: LocalModel, dtype: str, context_tokens: int) -> int:
    """Estimate the head's memory in a draft worker: one layer, the LM head and its sketch, and one layer's KV cache."""
    config, size = read_config(target.folder), footprint(target, dtype)
    lm_head = config.vocab_size * config.hidden_size * _LM_HEAD_BITS // 8
    kv_per_token = size.kv_per_token // (size.layers - size.recurrent_layers)
    return size.weights // size.layers + lm_head + context_tokens * kv_per_token
