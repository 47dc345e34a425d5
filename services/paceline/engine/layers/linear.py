"""The base class of the backends' linear layers, and their substitution into a model."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from paceline.engine.layers.quantisation import Scheme
from paceline.types.errors import Unsupported

ROW_TILE = 16  # the default on a CPU, where rows must be computed in tiles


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


MakeLinear = Callable[[Tensor, Tensor | None], Linear]  # from a weight [out, in] and a bias [out]


@dataclass(frozen=True, slots=True)
class LinearOptions:
    row_tile: int | None  # as configured; None lets the backend choose
    min_row_tile: int  # as configured, or else the smallest that keeps the model's other operations batch-invariant
    deterministic: bool
    scheme: Scheme | None


@dataclass(frozen=True, slots=True)
class Linears:
    name: str  # part of the numerics class
    row_tile: int  # the rows of a step are padded to a multiple of it
    make: MakeLinear  # never quantises
    make_layer: MakeLinear  # for decoder layers
    make_head: MakeLinear  # for the LM head


def linear_weights(module: nn.Module) -> tuple[Tensor, Tensor | None] | None:
    """Return the weight [out, in] and bias of a torch or transformers linear layer, or None for other modules."""
    if type(module) is nn.Linear:
        return module.weight, module.bias
    if type(module).__name__ == "Conv1D" and hasattr(module, "nf"):  # GPT-2's transposed linear layer
        return module.weight.t(), module.bias  # type: ignore[operator, return-value]  # untyped attributes
    return None


def inputs_divisible(model: nn.Module, divisor: int) -> bool:
    return all(weight.shape[1] % divisor == 0 for weight, _ in filter(None, map(linear_weights, model.modules())))


def replace_linears(model: Any, linears: Linears) -> None:
    """Replace a model's linear layers one at a time, so that the weights are never in memory twice.

    Raises as ``require_linear_weights``.
    """
    require_linear_weights(model)
    head = model.get_output_embeddings()
    for parent in list(model.modules()):
        for name, child in list(parent.named_children()):
            weights = linear_weights(child)
            if weights is not None:
                setattr(parent, name, (linears.make_head if child is head else linears.make_layer)(*weights))


def require_linear_weights(model: nn.Module) -> None:
    """Raise Unsupported if a weight matrix is used outside a linear layer, as in a mixture of experts or a convolution.

    That would not be batch-invariant.
    """
    for path, module in model.named_modules():
        if isinstance(module, nn.Embedding) or linear_weights(module) is not None:
            continue
        for name, parameter in module.named_parameters(recurse=False):
            if parameter.dim() > 1:
                raise Unsupported(
                    "model",
                    got=f"{type(module).__name__} at {path} with weights {name} {tuple(parameter.shape)}",
                    hint="use a model whose weights are all in linear layers (no mixture of experts)",
                )
