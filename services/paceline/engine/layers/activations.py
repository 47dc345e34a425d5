"""The gated activations of MLPs and experts."""

from enum import IntEnum

import torch
from torch import Tensor, nn
from torch.nn import functional

SWISH_FACTOR, SWISH_LIMIT = 1.702, 7.0


class Activation(IntEnum):
    """``Activation`` of the CPU kernels."""

    SILU = 0
    GELU_TANH = 1
    CLAMPED_SWISH = 2  # gpt-oss's

    def apply(self, gate: Tensor, up: Tensor) -> Tensor:
        if self is Activation.SILU:
            return functional.silu(gate) * up
        if self is Activation.GELU_TANH:
            return functional.gelu(gate, approximate="tanh") * up
        gate = gate.clamp(max=SWISH_LIMIT)
        return (up.clamp(-SWISH_LIMIT, SWISH_LIMIT) + 1) * (gate * torch.sigmoid(gate * SWISH_FACTOR))


def activation_of(module: nn.Module) -> Activation | None:
    """Recognise torch's or transformers' module."""
    kinds = {"SiLU": Activation.SILU, "SiLUActivation": Activation.SILU, "GELUTanh": Activation.GELU_TANH}
    return kinds.get(type(module).__name__)
