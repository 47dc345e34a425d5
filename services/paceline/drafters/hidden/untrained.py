"""The parts of a new drafter that follow from its target, so that verifiers can know them before it is trained."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from paceline.common.types.errors import Unsupported
from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.config import DSPARK, HiddenConfig, default_layer_ids
from paceline.drafters.hidden.shape import DrafterShape
from paceline.drafters.hidden.target_weights import TargetWeights
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.resolver import LocalModel


def config_for(target: LocalModel, shape: DrafterShape, layer_ids: Sequence[int], mask_token_id: int) -> HiddenConfig:
    """Build the drafter's config. Raises Unsupported if the target's activation is not SiLU."""
    hf_config: dict[str, Any] = TargetWeights(target.folder).config()
    num_heads = int(hf_config["num_attention_heads"])
    rope = hf_config.get("rope_parameters") or {}  # a drafter has its own attention, so it needs none of the scaling
    is_dspark = shape.drafter == DSPARK
    if hf_config.get("hidden_act", "silu") != "silu":
        raise Unsupported("target.hidden_act", got=hf_config["hidden_act"], hint="use a target with SiLU activations")
    return HiddenConfig(
        drafter=shape.drafter,
        hidden_size=int(hf_config["hidden_size"]),
        intermediate_size=int(hf_config["intermediate_size"]),
        num_hidden_layers=shape.layers,
        num_attention_heads=num_heads,
        num_key_value_heads=int(hf_config.get("num_key_value_heads") or num_heads),
        head_dim=int(hf_config.get("head_dim") or hf_config["hidden_size"] // num_heads),
        rms_norm_eps=float(hf_config.get("rms_norm_eps", 1e-6)),
        rope_theta=float(rope.get("rope_theta") or hf_config.get("rope_theta") or 10_000),
        vocab_size=int(hf_config["vocab_size"]),
        draft_vocab_size=min(shape.draft_vocab, int(hf_config["vocab_size"])),
        block_size=shape.block_size,
        target_layer_ids=tuple(layer_ids),
        mask_token_id=mask_token_id,
        markov_rank=shape.markov_rank if is_dspark else 0,
        enable_confidence_head=is_dspark,
        confidence_head_with_markov=is_dspark,
        sample_from_anchor=is_dspark,
        max_position_embeddings=int(hf_config.get("max_position_embeddings", 8192)),
        target_model=target.model_id,
        target_architecture=str(next(iter(hf_config.get("architectures") or []), "")),
        target_fingerprint=fingerprint(target.folder, target.layers),
    )


def default_config(target: LocalModel) -> HiddenConfig:
    return config_for(target, DrafterShape(), default_layer_ids(count_layers(target)), mask_token_id=0)


def count_layers(target: LocalModel) -> int:
    return target.layers or int(str(TargetWeights(target.folder).config()["num_hidden_layers"]))


def initial_projection(config: HiddenConfig) -> dict[str, Tensor]:
    """Return the normalised mean of the layers. Changing this would orphan every drafter that was trained on it."""
    mean = torch.eye(config.hidden_size).repeat(1, len(config.target_layer_ids))
    return dict(zip(checkpoint.PROJECTION, (mean, torch.ones(config.hidden_size)), strict=True))


def write_initial_projector(folder: Path, target: LocalModel) -> None:
    """Write as much of the default drafter's checkpoint as a verifier reads."""
    config = default_config(target)
    checkpoint.write(folder, config.to_json(), initial_projection(config))
