"""An EAGLE-3 drafter's folder: as other drafters', with its own head, and its own embedding if it has one."""

from __future__ import annotations

from pathlib import Path

import torch
from torch import Tensor

from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.eagle.config import EagleConfig
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.target_weights import TargetWeights
from paceline.engine.loader.models import LocalModel
from paceline.engine.loader.weights import refusing
from paceline.types.errors import InvalidRequest

EMBEDDING = "embed_tokens.weight"


def load(folder: Path, target: LocalModel, *, dtype: torch.dtype = torch.bfloat16) -> EagleDrafter:
    """The trained drafter of a folder. Raises InvalidRequest if it is none, and what ``build`` raises."""
    with refusing(folder, "drafter"):
        config = checkpoint.read_config(folder)
        if not isinstance(config, EagleConfig):
            raise InvalidRequest("drafter", expected="an eagle3 drafter", got=f"{config.drafter} in {folder}")
        return build(config, checkpoint.read_tensors(folder), target, dtype=dtype)


def build(
    config: EagleConfig, tensors: dict[str, Tensor], target: LocalModel, *, dtype: torch.dtype = torch.bfloat16
) -> EagleDrafter:
    """A trained drafter for this target, on the CPU, in eval mode.

    Raises InvalidRequest if it was trained for another target or its weights do not fit its config.
    """
    checkpoint.require_target(config, target)
    drafter = filled(config, tensors, TargetWeights(target.folder).embedding(), dtype=dtype)
    return drafter.eval().requires_grad_(False)


def filled(config: EagleConfig, tensors: dict[str, Tensor], embedding: Tensor, *, dtype: torch.dtype) -> EagleDrafter:
    """A drafter of a checkpoint's tensors. Raises InvalidRequest for one missing, left over or misshapen.

    Args:
        tensors: by the names of ``speculators``; with an embedding only if it is the drafter's own.
        embedding: the target's, [V, H].
    """
    checkpoint.require_shape(config, embedding)
    vocabulary = checkpoint.vocabulary_of(config, tensors)
    with torch.device("meta"):  # weights come from the checkpoint
        drafter = EagleDrafter(config, vocabulary, embedding.to(dtype), own_embedding=EMBEDDING in tensors)
    checkpoint.fill(drafter, tensors, dtype)
    return drafter
