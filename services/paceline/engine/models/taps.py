"""Records hidden states during a forward pass without changing its results.

Layers are numbered as in DeepSpec: -1 is the output of the embedding, and i that of decoder layer i, from 0. The last
hidden states are the decoder's output after its final norm, which is the input of the LM head.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from paceline.common.types.errors import Unsupported
from paceline.engine.interface import HiddenStates, HiddenStatesSpec, Slice, require_layers


class StateRecorder:
    """The outputs of some layers in one forward pass, padding rows included."""

    def __init__(self, layers: Collection[int]) -> None:
        self.layers = frozenset(layers)
        self._states: dict[int, Tensor] = {}
        self._last: Tensor | None = None

    def record(self, layer: int, states: Tensor) -> None:
        """Keep a layer's output [..., H] if it is wanted. It is copied, because later layers may work in place."""
        if layer in self.layers:
            self._states[layer] = states.view(-1, states.shape[-1]).clone()

    def record_last(self, states: Tensor) -> None:
        self._last = states.view(-1, states.shape[-1])

    def concatenate(self, layers: Collection[int]) -> Tensor:
        """Return [N, len(layers) * H], in the given order."""
        parts = [self._states[layer] for layer in layers]
        return parts[0] if len(parts) == 1 else torch.cat(parts, dim=1)

    def split(self, wanted: HiddenStatesSpec, slices: Collection[Slice]) -> tuple[HiddenStates | None, ...]:
        """Return each slice's rows, or None for a slice that did not ask for them."""
        states = self.concatenate(wanted.layers)
        last = self._last if wanted.last else None
        parts: list[HiddenStates | None] = []
        start = 0
        for piece in slices:
            end = start + len(piece.tokens)
            parts.append(
                HiddenStates(states[start:end], None if last is None else last[start:end]) if piece.hidden else None
            )
            start = end
        return tuple(parts)


class LayerStack(nn.Module):
    """A module that replaces all decoder layers. Hooks cannot reach inside it, so it feeds ``recorder`` itself."""

    recorder: StateRecorder | None = None
    only_layers: Collection[int] | None = None  # if set, the others are skipped


class Taps:
    def __init__(self, model: Any, num_layers: int) -> None:
        self._decoder: nn.Module = model.get_decoder()
        self._num_layers = num_layers
        self._layers = list(decoder_layers(model))

    def require(self, layers: Collection[int], setting: str) -> None:
        """Raise InvalidRequest for layers that do not exist, and Unsupported if the model's layers cannot be found."""
        require_layers(layers, self._num_layers, setting)
        if not self._layers:
            problem = f"the hidden states of {type(self._decoder).__name__} cannot be read"
            hint = "use a model whose decoder has a `layers` list, like Llama"
            raise Unsupported("model", problem=problem, hint=hint)

    @contextmanager
    def recording(self, layers: Collection[int]) -> Iterator[StateRecorder]:
        recorder = StateRecorder(layers)
        stack = self._layers[0] if self._layers else None
        hooks = [self._decoder.register_forward_hook(lambda _, args, output: recorder.record_last(_states(output)))]
        if isinstance(stack, LayerStack):
            stack.recorder = recorder
        else:
            hooks += [self._hook(layer, recorder) for layer in sorted(layers)]
        try:
            yield recorder
        finally:
            for hook in hooks:
                hook.remove()
            if isinstance(stack, LayerStack):
                stack.recorder = None

    def _hook(self, layer: int, recorder: StateRecorder) -> RemovableHandle:
        if layer < 0:
            return self._layers[0].register_forward_pre_hook(
                lambda _, args, kwargs: recorder.record(layer, args[0] if args else kwargs["hidden_states"]),
                with_kwargs=True,
            )
        return self._layers[layer].register_forward_hook(lambda _, args, out: recorder.record(layer, _states(out)))


def decoder_layers(model: Any) -> nn.ModuleList:
    """Return the decoder's ``layers``, or an empty list if it stores them differently."""
    layers = getattr(model.get_decoder(), "layers", None)
    return layers if isinstance(layers, nn.ModuleList) else nn.ModuleList()


def _states(output: Any) -> Tensor:
    states: Tensor = output if isinstance(output, Tensor) else output[0]
    return states
