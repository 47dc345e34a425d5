"""Runs only one layer of each kind, so that load-time checks read few weights however deep a model is.

The other layers are still called, with stand-ins for their matrices, and their outputs are discarded. That costs
almost nothing, and still shows their shapes, their options and how their parts are connected.
"""

import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from paceline.engine.layers.experts import Experts
from paceline.engine.layers.linear import Linear
from paceline.engine.layers.matrix import Matrix
from paceline.engine.models.taps import LayerStack, decoder_layers

_NUMBERING = ("layer_idx", "index")  # attributes that differ between layers of one kind
_PRIME = 2**31 - 1  # fourth powers modulo it look random, and are the same in every version of torch


def representatives(model: Any) -> list[int]:
    """Return for each layer the first one of its kind."""
    layer_types = getattr(model.config.get_text_config(), "layer_types", None) or ()
    first_of_kind: dict[object, int] = {}
    found = []
    for index, layer in enumerate(decoder_layers(model)):
        kind = _structure(layer), tuple(layer_types[index : index + 1])
        found.append(first_of_kind.setdefault(kind, index))
    return found


def _structure(module: nn.Module) -> tuple[object, ...]:
    settings = [
        (name, value)
        for name, value in vars(module).items()
        if isinstance(value, int | float | str) and name not in _NUMBERING and not name.startswith("_")
    ]
    children = [module[0]] if isinstance(module, Experts) else module.children()
    return type(module), *settings, *map(_structure, children)


@contextmanager
def only_layers(model: Any, kept: Collection[int], *, by_weights: bool = False) -> Iterator[None]:
    """Make all other layers return their input. Hooks that were registered earlier see their real output."""
    with ExitStack() as stack:
        for index, layer in enumerate(decoder_layers(model)):
            if isinstance(layer, LayerStack):
                layer.only_layers = kept
                stack.callback(setattr, layer, "only_layers", None)
            elif index not in kept:
                stack.enter_context(stand_ins(layer, by_weights=by_weights))
                stack.enter_context(layer.register_forward_hook(_return_input, with_kwargs=True))
        yield


def _return_input(_layer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], output: Any) -> Any:
    states = args[0] if args else kwargs["hidden_states"]
    return states if isinstance(output, Tensor) else (states, *output[1:])


@contextmanager
def stand_ins(parent: nn.Module, *, by_weights: bool = False) -> Iterator[None]:
    """Replace each linear layer by a different pseudo-random selection of its inputs.

    With ``by_weights``, two rows of its matrix determine the selection, so that misplaced weights change the result.
    """
    linears = [module for module in parent.modules() if type(module) is nn.Linear or isinstance(module, Linear)]
    with ExitStack() as stack:
        for number, linear in enumerate(linears):
            seed = _checksum(linear.weight) if by_weights else zlib.crc32(str(number).encode())
            stack.enter_context(replaced_forward(linear, partial(_stand_in, linear, seed)))
        yield


@contextmanager
def replaced_forward(module: nn.Module, forward: Callable[[Tensor], Tensor]) -> Iterator[None]:
    vars(module)["forward"] = forward
    try:
        yield
    finally:
        vars(module).pop("forward", None)


def _checksum(weight: Any) -> int:
    matrix = Matrix((weight,))
    outputs = matrix.shape[0]
    rows = torch.cat([matrix.dense(row, row + 1) for row in (1 % outputs, outputs - 1)])
    return zlib.crc32(rows.float().cpu().numpy().tobytes())


def _stand_in(linear: Any, seed: int, rows: Tensor) -> Tensor:
    columns = torch.arange(1, linear.out_features + 1, device=rows.device).add_(seed % _PRIME)
    columns = columns.square_().remainder_(_PRIME).square_().remainder_(_PRIME).remainder_(rows.shape[-1])
    selected = rows.float().index_select(-1, columns)
    # The unit scale keeps attention scores and activations in the range where errors show.
    out = functional.rms_norm(selected, selected.shape[-1:]).to(rows.dtype)
    bias: Tensor | None = getattr(linear, "bias", None)
    return out if bias is None else out + bias
