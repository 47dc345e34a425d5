"""A linear layer on the CPU kernels. It is batch-invariant for any number of rows, so it needs no row tiles."""

from __future__ import annotations

from torch import Tensor

from paceline.engine.backends.cpu.native import Kernels
from paceline.engine.backends.cpu.packing import pack
from paceline.engine.layers.linear import Linear
from paceline.engine.layers.quantisation import Quantised


class NativeLinear(Linear):
    """Packs ``weight`` (see ``pack``), and keeps no reference to the original."""

    def __init__(
        self, weight: Tensor | Quantised, bias: Tensor | None, *, kernels: Kernels, activation_bits: int = 0
    ) -> None:
        packed = pack(weight, pairs=kernels.uses_bf16_dot, activation_bits=activation_bits)
        super().__init__(packed.outputs, packed.inputs)
        self._kernels = kernels
        self._packed = packed  # ``arguments`` points into it and into the bias
        self._bias = None if bias is None else bias.detach().contiguous()
        self.arguments = packed.arguments(self._bias)

    def forward(self, rows: Tensor) -> Tensor:
        flat = rows.reshape(-1, self.in_features).contiguous()
        return self.forward_add(flat, None).view(*rows.shape[:-1], self.out_features)

    def forward_add(self, rows: Tensor, residual: Tensor | None) -> Tensor:
        out = rows.new_empty(rows.shape[0], self.out_features)
        self._kernels.matmul(rows, self.arguments, residual, out)
        return out
