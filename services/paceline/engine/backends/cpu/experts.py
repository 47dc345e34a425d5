"""Mixtures of experts on the CPU kernels (kernels/experts.cpp)."""

import ctypes
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.native import ExpertsArguments, Kernels, LinearArguments
from paceline.engine.layers.linear import MakeLinear, merge_linears


class NativeExperts(nn.Module):
    """Has the interface of ``layers.experts.Experts``. ``make`` must create ``NativeLinear`` layers.

    Its ``arguments`` are valid while it lives, and lack a router.
    """

    def __init__(self, experts: Sequence[Any], name: str, kernels: Kernels, make: MakeLinear) -> None:
        super().__init__()
        self._kernels = kernels
        self._linears: list[NativeLinear] = []
        self._gate_up_projs = (LinearArguments * len(experts))()
        self._down_projs = (LinearArguments * len(experts))()
        for index, expert in enumerate(experts):
            self._gate_up_projs[index] = self._pack(make, f"{name}.{index}.gate_up", expert.gate_proj, expert.up_proj)
            self._down_projs[index] = self._pack(make, f"{name}.{index}.down", expert.down_proj)
        self.arguments = ExpertsArguments(
            count=len(experts),
            inner=experts[0].down_proj.in_features,
            gate_up_projs=ctypes.addressof(self._gate_up_projs),
            down_projs=ctypes.addressof(self._down_projs),
            activation=experts[0].activation,
        )

    def _pack(self, make: MakeLinear, name: str, *modules: nn.Linear) -> LinearArguments:
        linear = merge_linears(make, name, *modules)
        assert isinstance(linear, NativeLinear), linear
        self._linears.append(linear)
        return linear.arguments

    def forward(self, rows: Tensor, selected: Tensor, weights: Tensor) -> Tensor:
        rows, selected, weights = rows.contiguous(), selected.long().contiguous(), weights.float().contiguous()
        self.arguments.used = selected.shape[1]
        out = torch.empty_like(rows)
        addresses = (tensor.data_ptr() for tensor in (rows, selected, weights, out))
        self._kernels.experts(ctypes.addressof(self.arguments), *addresses, *rows.shape, torch.get_num_threads())
        return out
