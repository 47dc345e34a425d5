"""Context features: the target's hidden states from a few layers, projected to one vector per position.

They are all that a hidden-state drafter reads from the target. Projecting on the verifier means that one vector per
position is stored and sent, instead of one per layer.
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor, nn
from torch.nn import functional

from paceline.common.types.errors import InvalidRequest


@dataclass(frozen=True, slots=True)
class Projector:
    """The projection matrix of a drafter checkpoint, with RMSNorms on its output or its inputs."""

    fingerprint: str  # projectors with equal fingerprints produce interchangeable features
    layers: tuple[int, ...]  # target layers, ascending, numbered as in ``models.taps``
    weight: Tensor | None  # [width, len(layers) * hidden_size]; None if the states are only normalised
    norm: Tensor | None  # [width], applied to the output
    eps: float
    target: str = ""  # fingerprint of the model it was trained for, if known
    input_norms: tuple[Tensor, ...] = ()  # each applies to an equal share of the input columns

    @property
    def width(self) -> int:
        per_output = self.norm if self.weight is None else self.weight
        assert per_output is not None
        return len(per_output)

    def require_inputs(self, hidden_size: int) -> None:
        """Raise InvalidRequest unless the input width matches a target of this hidden size."""
        needed = len(self.layers) * hidden_size
        num_inputs = self.width if self.weight is None else self.weight.shape[1]
        if num_inputs != needed:
            expected = f"a projector with {needed} inputs ({len(self.layers)} layers of {hidden_size})"
            raise InvalidRequest("projectors", expected=expected, got=num_inputs)


def rms_norm(rows: Tensor, weight: Tensor, eps: float) -> Tensor:
    return weight * functional.rms_norm(rows.to(torch.float32), (len(weight),), None, eps).to(rows.dtype)


class Projection:
    """Runs a projector on an engine's batch-invariant layers, in the dtype and on the device of ``like``."""

    def __init__(
        self,
        projector: Projector,
        make_linear: Callable[[Tensor, Tensor | None], nn.Module],
        like: Tensor,
        norm: Callable[[Tensor, Tensor, float], Tensor] = rms_norm,
    ) -> None:
        self.projector = projector
        self._linear = nn.Identity() if projector.weight is None else make_linear(projector.weight.to(like), None)
        self._norm = norm
        self._output_norm = None if projector.norm is None else projector.norm.to(like)
        self._input_norms = [weight.to(like) for weight in projector.input_norms]

    def __call__(self, states: Tensor) -> Tensor:
        """Map [N, len(layers) * hidden_size] to [N, width]. N must be a multiple of the engine's row tile."""
        eps = self.projector.eps
        if self._input_norms:
            parts = zip(states.chunk(len(self._input_norms), dim=1), self._input_norms, strict=True)
            states = torch.cat([self._norm(part.contiguous(), weight, eps) for part, weight in parts], dim=1)
        features: Tensor = self._linear(states)
        return features if self._output_norm is None else self._norm(features.contiguous(), self._output_norm, eps)
