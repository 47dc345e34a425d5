"""The base class of the backends' linear layers, and their substitution into a model."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor, nn

from paceline.engine.layers.matrix import Matrix, StoredMatrix, Weight
from paceline.engine.layers.quantisation import Scheme
from paceline.engine.sampling.sampler import Row

ROW_TILE = 16  # the default on a CPU, where rows must be computed in tiles


class DraftLogits(NamedTuple):
    logits: Tensor  # [N, V], raw
    confidences: Sequence[float]  # in each row's token; uncalibrated


DraftHead = Callable[[Tensor, Sequence[Row]], DraftLogits]
"""Scores hidden states [N, H], given how they will be sampled. Without rows, that is greedily.

A token that is unlikely to be sampled may get an estimate or -inf. States beyond the given rows are padding.
"""


class Linear(nn.Module):
    """An inference-only linear layer. ``forward`` maps [..., in_features] to [..., out_features]."""

    def __init__(self, out_features: int, in_features: int) -> None:
        super().__init__()
        self.out_features = out_features
        self.in_features = in_features

    def forward_add(self, rows: Tensor, residual: Tensor) -> Tensor:
        """Return ``self(rows) + residual`` for 2-D inputs, rounding after both operations as torch does."""
        out: Tensor = self.forward(rows)
        return out.add_(residual)

    def draft_head(self, weight: Matrix) -> DraftHead:
        """Return the cheapest way to draft with this LM head, which was made from ``weight``."""
        del weight
        return exact_head(self)


def exact_head(head: nn.Module) -> DraftHead:
    def score(hidden: Tensor, _rows: Sequence[Row]) -> DraftLogits:
        logits = head(hidden)
        return DraftLogits(logits, logits.float().softmax(-1).amax(-1).nan_to_num().tolist())

    return score


MakeLinear = Callable[[Matrix, Tensor | None], Linear]  # from weights [out, in] and a bias [out]
MakeExperts = Callable[[Any, str, MakeLinear], nn.Module]  # from ``experts.Experts``, their name and ``make_layer``


class PackedCache(Protocol):
    """Keeps a model's packed weights between starts, as uint8 tensors."""

    def get(self, name: str) -> Tensor | None: ...

    def put(self, name: str, data: Tensor) -> None: ...


@dataclass(frozen=True, slots=True)
class LinearOptions:
    row_tile: int | None  # as configured; None lets the backend choose
    min_row_tile: int  # as configured, or else the smallest that keeps the model's other operations batch-invariant
    deterministic: bool
    scheme: Scheme | None
    cache: PackedCache | None = None


@dataclass(frozen=True, slots=True)
class Linears:
    name: str  # part of the numerics class
    row_tile: int  # the rows of a step are padded to a multiple of it
    make: MakeLinear  # never quantises or caches
    make_layer: MakeLinear  # for decoder layers
    make_head: MakeLinear  # for the LM head
    quantises: bool = False  # whether the last two round differently from ``make``
    make_experts: MakeExperts | None = None  # None runs each expert's layers in turn


def linear_weights(module: nn.Module) -> tuple[Weight, Tensor | None] | None:
    """Return the weight [out, in] and bias of a torch or transformers linear layer, or None for other modules."""
    if type(module) is nn.Linear:
        return module.weight, module.bias
    if type(module).__name__ == "Conv1D" and hasattr(module, "nf"):  # GPT-2's transposed linear layer
        return module.weight.t(), module.bias  # type: ignore[operator, return-value]  # untyped attributes
    return None


def select_outputs(linear: nn.Linear, outputs: Tensor) -> nn.Linear:
    """Return a layer that computes only some outputs of one without a bias. A stored matrix stays in its file."""
    assert linear.bias is None
    selected = nn.Linear(linear.in_features, len(outputs), bias=False, device="meta")
    weight: Weight = linear.weight
    if isinstance(weight, StoredMatrix):
        weight.select_rows(outputs).install(selected)
    else:
        selected.weight = nn.Parameter(weight.detach()[outputs], requires_grad=False)
    return selected


def weight_matrices(model: nn.Module) -> list[Weight]:
    return [weight for weight, _ in filter(None, map(linear_weights, model.modules()))]


def inputs_divisible(model: nn.Module, divisor: int) -> bool:
    return all(weight.shape[1] % divisor == 0 for weight in weight_matrices(model))


def has_block_weights(model: nn.Module) -> bool:
    """Whether any of a model's weights are stored quantised."""
    return any(Matrix((weight,)).block_format for weight in weight_matrices(model))


def merge_linears(make: MakeLinear, name: str, *modules: Any) -> Linear:
    """Fuse ``nn.Linear`` modules that share an input, such as the Q, K and V projections, into one layer."""
    bias = next((module.bias for module in modules if module.bias is not None), None)
    if bias is not None:
        bias = torch.cat([bias.new_zeros(m.out_features) if m.bias is None else m.bias for m in modules])
    return make(Matrix(tuple(module.weight for module in modules), name), bias)


def replace_linears(model: Any, linears: Linears) -> None:
    """Replace a model's linear layers one at a time, so that the weights are never in memory twice."""
    head = model.get_output_embeddings()
    for path in [path for path, module in model.named_modules(remove_duplicate=False) if linear_weights(module)]:
        module = model.get_submodule(path)
        if (weights := linear_weights(module)) is not None:  # a shared module may have been replaced already
            make = linears.make_head if module is head else linears.make_layer
            model.set_submodule(path, make(Matrix(weights[:1], path), weights[1]))
