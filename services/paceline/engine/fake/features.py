"""Hidden states and context features of the fake engine."""

import functools
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from paceline.engine.interface import FeatureRows, HiddenStates, HiddenStatesSpec, Slice, require_layers
from paceline.engine.layers.projection import Projection, Projector

LAYERS = 4
HIDDEN_SIZE = 8
DTYPE = torch.bfloat16
_CACHED = 65536


class FakeStates:
    """Hidden states that are a hash of the last ``order`` tokens. ``digest`` maps a label and tokens to bytes."""

    def __init__(
        self, digest: Callable[[str, tuple[int, ...]], bytes], order: int, projectors: Sequence[Projector]
    ) -> None:
        self._digest = digest
        self._order = order
        self._projections = {projector.fingerprint: _projection(projector) for projector in projectors}
        self._written: dict[int, tuple[int, ...]] = {}  # slot -> the context that determines its features
        self._cached = functools.lru_cache(_CACHED)(self._features)

    @property
    def row_bytes(self) -> dict[str, int]:
        """Feature bytes per position, by projector."""
        return {name: projection.projector.width * DTYPE.itemsize for name, projection in self._projections.items()}

    def state(self, layer: int, tokens: Sequence[int]) -> Tensor:
        """Return a layer's output [HIDDEN_SIZE] after ``tokens``."""
        digest = self._digest(f"layer {layer}", self._context(tokens))
        return torch.tensor([byte / 128 - 1 for byte in digest[:HIDDEN_SIZE]], dtype=DTYPE)

    def hidden(self, piece: Slice, spec: HiddenStatesSpec, tokens: Sequence[int]) -> HiddenStates | None:
        """Return a slice's hidden states if it requests them. ``tokens`` is the whole session."""
        if not piece.hidden:
            return None
        ends = range(piece.start + 1, piece.end + 1)
        rows = [torch.cat([self.state(layer, tokens[:end]) for layer in spec.layers]) for end in ends]
        last = torch.stack([self.state(LAYERS, tokens[:end]) for end in ends]) if spec.last else None
        return HiddenStates(torch.stack(rows), last)

    def write(self, slot: int, tokens: Sequence[int]) -> None:
        """Record the context of a slot. ``tokens`` ends with the slot's own token."""
        self._written[slot] = self._context(tokens)

    def written(self, slot: int) -> list[int]:
        """Return a slot's context, left-padded with -1 to ``order`` tokens."""
        context = self._written[slot]
        return [-1] * (self._order - len(context)) + list(context)

    def read(self, rows: FeatureRows) -> bytes:
        return b"".join(self._cached(rows.projector, self._written[slot]) for slot in rows.slots)

    def features(self, projector: str, tokens: Sequence[int]) -> bytes:
        """Return the features of the last token."""
        return self._cached(projector, self._context(tokens))

    def _features(self, projector: str, context: tuple[int, ...]) -> bytes:
        projection = self._projections[projector]
        states = torch.cat([self.state(layer, context) for layer in projection.projector.layers])
        return projection(states[None]).view(torch.uint8).numpy().tobytes()

    def _context(self, tokens: Sequence[int]) -> tuple[int, ...]:
        return tuple(tokens[-self._order :])


def _projection(projector: Projector) -> Projection:
    require_layers(projector.layers, LAYERS, "projectors")
    projector.require_inputs(HIDDEN_SIZE)

    def make(weight: Tensor, bias: Tensor | None) -> torch.nn.Module:
        assert bias is None
        outputs, inputs = weight.shape
        linear = torch.nn.Linear(inputs, outputs, bias=False, dtype=DTYPE).requires_grad_(False)
        linear.weight.copy_(weight)
        return linear

    return Projection(projector, make, torch.empty(0, dtype=DTYPE))
