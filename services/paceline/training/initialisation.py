"""Creates an untrained drafter, shaped like the target and optionally initialised from some of the target's layers.

A copied layer sees other inputs than it did in the target (projected context, and mask tokens), and its query and key
heads are normalised, unlike Llama's. Its effect on the residual stream still carries over: such a drafter stayed ahead
of a randomly initialised one for as long as we trained either.
"""

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor, nn

from paceline.common.types.errors import InvalidRequest
from paceline.drafters.hidden.config import HiddenConfig
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.target_weights import TargetWeights
from paceline.drafters.hidden.untrained import count_layers
from paceline.drafters.hidden.vocabulary import DraftVocabulary
from paceline.engine.loader.resolver import LocalModel

_MARKOV_STD = 0.1
_MIN_NEW_TOKEN_COUNT = 2
_COPIED_MODULES = (
    *(f"self_attn.{name}_proj" for name in "qkvo"),
    *(f"mlp.{name}_proj" for name in ("gate", "up", "down")),
    "input_layernorm",
    "post_attention_layernorm",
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


@torch.no_grad()
def extend_vocabulary(drafter: HiddenDrafter, counts: Tensor, max_size: int, target: LocalModel) -> HiddenDrafter:
    """Return a copy that can also draft the most frequent tokens of ``counts`` [V] that it lacks."""
    known = drafter.vocabulary
    counts = counts.index_fill(0, known.target_ids, int(counts.max()) + _MIN_NEW_TOKEN_COUNT)
    size = min(max_size, int((counts >= _MIN_NEW_TOKEN_COUNT).sum()))
    if size <= known.size:
        return drafter
    vocabulary, weights = DraftVocabulary.by_frequency(counts, size), drafter.state_dict()
    if drafter.markov_head is not None:
        old = drafter.markov_head.markov_w2.weight
        rows = old.mean(0).repeat(size, 1)
        weights["markov_head.markov_w2.weight"] = rows.index_copy(0, vocabulary.draft_ids[known.target_ids], old)
    head = TargetWeights(target.folder).head().to(drafter.lm_head.dtype)
    extended = HiddenDrafter(replace(drafter.config, draft_vocab_size=size), vocabulary, drafter.embed_tokens, head)
    extended.load_state_dict(weights)
    return extended


def has_copyable_layers(target: LocalModel) -> bool:
    """Whether the target's last layer has separate, dense projections, as a drafter's have."""
    weights, layer = TargetWeights(target.folder), count_layers(target) - 1
    return all(weights.find_tensor(f"layers.{layer}.{name}.weight") is not None for name in _COPIED_MODULES)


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
