"""Creates an untrained drafter, shaped like the target and optionally initialised from some of the target's layers.

A copied layer sees other inputs than it did in the target (projected context, and mask tokens), and its query and key
heads are normalised, unlike Llama's. Its effect on the residual stream still carries over: such a drafter stayed ahead
of a randomly initialised one for as long as we trained either.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from paceline.drafters.hidden.config import DSPARK, HiddenConfig, rope_theta
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.target_weights import TargetWeights
from paceline.drafters.hidden.vocabulary import DraftVocabulary
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.resolver import LocalModel
from paceline.training.recipe import DrafterShape
from paceline.types.errors import InvalidRequest, Unsupported

_MARKOV_STD = 0.1
_COPIED_MODULES = (
    *(f"self_attn.{name}_proj" for name in "qkvo"),
    *(f"mlp.{name}_proj" for name in ("gate", "up", "down")),
    "input_layernorm",
    "post_attention_layernorm",
)


def config_for(target: LocalModel, shape: DrafterShape, layer_ids: Sequence[int], mask_token_id: int) -> HiddenConfig:
    """Build the drafter's config. Raises Unsupported if the target's activation is not SiLU."""
    hf_config: dict[str, Any] = TargetWeights(target.folder).config()
    num_heads = int(hf_config["num_attention_heads"])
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
        rope_theta=rope_theta(hf_config),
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


@torch.no_grad()
def init_drafter(
    config: HiddenConfig, vocabulary: DraftVocabulary, target: LocalModel, *, copied: Sequence[int] | None, seed: int
) -> HiddenDrafter:
    """Create a float32 drafter. Raises InvalidRequest for layers that the target does not have.

    Args:
        copied: the target layer to copy into each drafter layer, or None for random weights.
    """
    weights = TargetWeights(target.folder)
    torch.manual_seed(seed)
    head = weights.head().to(torch.bfloat16)
    drafter = HiddenDrafter(config, vocabulary, weights.embedding().to(torch.bfloat16), head)
    for module in drafter.modules():
        if isinstance(module, nn.Linear):
            nn.init.normal_(module.weight, std=0.02)
            if module.bias is not None:
                nn.init.zeros_(module.bias)
    if drafter.markov_head is not None:  # it starts with no effect on the logits
        nn.init.zeros_(drafter.markov_head.markov_w2.weight)
    if copied is not None:
        _init_from_target(drafter, weights, copied)
    return drafter


def _init_from_target(drafter: HiddenDrafter, weights: TargetWeights, copied: Sequence[int]) -> None:
    if len(copied) != len(drafter.layers):
        raise InvalidRequest("init_layers", expected=f"{len(drafter.layers)} layers of the target", got=list(copied))
    for layer, source in zip(drafter.layers, copied, strict=True):
        for name in _COPIED_MODULES:
            _copy_weight(layer.get_parameter(f"{name}.weight"), weights, f"layers.{source}.{name}.weight")
    if drafter.markov_head is not None:  # similar tokens start with similar embeddings
        components = _principal_components(drafter.embed_tokens, drafter.config.markov_rank)
        drafter.markov_head.markov_w1.weight.copy_(components)
    _copy_weight(drafter.norm.weight, weights, "model.norm.weight")
    _copy_weight(drafter.hidden_norm.weight, weights, f"layers.{copied[0]}.input_layernorm.weight")
    width = drafter.config.hidden_size
    num_inputs = len(drafter.config.target_layer_ids)
    for index in range(num_inputs):  # context features start as the mean of the captured layers
        drafter.fc.weight[:, index * width : (index + 1) * width].add_(torch.eye(width) / num_inputs)


def _copy_weight(parameter: Tensor, weights: TargetWeights, name: str) -> None:
    source = weights.find_tensor(name)
    if source is None or source.shape != parameter.shape:
        got = None if source is None else list(source.shape)
        raise InvalidRequest("init_layers", expected=f"{name} {list(parameter.shape)} in the target", got=got)
    parameter.copy_(source.to(parameter.dtype))


def _principal_components(embedding: Tensor, rank: int) -> Tensor:
    """Project [V, H] on its top ``rank`` principal directions, repeated if H is smaller, and scale the result down."""
    embedding = embedding.float()
    centred = embedding - embedding.mean(0)
    _, directions = torch.linalg.eigh(centred.t() @ centred)  # in ascending order of variance
    projected: Tensor = centred @ directions.flip(1)[:, torch.arange(rank) % embedding.shape[1]]
    return projected * (_MARKOV_STD / projected.std())
