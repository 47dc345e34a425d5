"""The context length to serve, and the rotary frequencies that it implies for a LongRoPE model (Phi).

LongRoPE has one set of frequencies for sequences within the original context, and one for longer ones. transformers
switches when a batch outgrows the first, and recomputes every cached key. An engine's results must not depend on the
batch, so it keeps one set: the short one, unless it is configured for a longer context.
"""

from typing import Any

import torch

from paceline.common.types.errors import InvalidRequest

_ORIGINAL = "original_max_position_embeddings"


def longrope_boundary(config: Any) -> int | None:
    """Return the longest sequence that uses the short frequencies, or None if the model has only one set."""
    rope = getattr(config, "rope_parameters", None) or {}
    return int(rope[_ORIGINAL]) if rope.get("rope_type") == "longrope" else None


def fix_context(model: Any, requested: int | None) -> int | None:
    """Fix the model's rotary frequencies, and return its context length, or None if it has no limit.

    Raises InvalidRequest if ``requested`` exceeds the model's maximum.
    """
    config = model.config.get_text_config()
    maximum: int | None = getattr(config, "max_position_embeddings", None)
    if requested and maximum and requested > maximum:
        raise InvalidRequest("context_length", expected=f"at most the model's {maximum}", got=requested)
    boundary = longrope_boundary(config)
    if boundary is None:
        return requested or maximum
    context = requested or min(boundary, maximum or boundary)
    for module in model.modules():
        if getattr(module, "rope_type", None) == "longrope":
            like = module.inv_freq
            module(like, torch.tensor([[context - 1]], device=like.device))  # selects the frequencies for this length
            module.rope_type = "default"  # and keeps them
    return context
