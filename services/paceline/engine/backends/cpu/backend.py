"""The ``Backend`` over the C++ kernels."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict
from typing import Any

import torch
from torch import Tensor

from paceline.engine.backends.cpu import fusion, native, roofline
from paceline.engine.backends.cpu.attention import NativeAttention
from paceline.engine.backends.cpu.block_model import NativeBlockModel
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.sampler import NativeSampler
from paceline.engine.backends.interface import Backend, BlockWeights, DrafterKernels, FallbackReason, FusedModel
from paceline.engine.backends.torch.linear import simulate_quantisation, torch_linears
from paceline.engine.batch import Batch, Layout
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.layers.linear import LinearOptions, Linears, MakeLinear, inputs_divisible
from paceline.engine.layers.quantisation import quantise
from paceline.engine.probe import ModelTrace
from paceline.sampling.sampler import FastSampler


def create(dtype: torch.dtype, device: torch.device, numerics: str) -> Backend | FallbackReason:
    kernels = native.find(dtype, device, numerics)
    return kernels if isinstance(kernels, FallbackReason) else CpuBackend(kernels)


class CpuBackend:
    max_head_dim: float = native.MAX_KEY_DIM
    ragged = True
    kv_layout = "kernels"

    def __init__(self, kernels: native.Kernels) -> None:
        self._kernels = kernels
        self.name = f"cpu, variant {kernels.variant.name}"
        self.sampler: FastSampler | None = NativeSampler(kernels)

    def linear(self, weight: Tensor, bias: Tensor | None) -> NativeLinear:
        return NativeLinear(weight, bias, kernels=self._kernels)

    def linears(self, model: Any, options: LinearOptions) -> Linears:
        # The kernels read four quantised inputs at a time, or two bfloat16 ones.
        scheme = options.scheme
        if scheme is not None and inputs_divisible(model, 4):
            make_layer = self._quantising(scheme.bits, scheme.activation_bits)
            make_head = self._quantising(scheme.head_bits)
            return Linears(f"native {scheme.name}", options.min_row_tile, self.linear, make_layer, make_head)
        if options.deterministic and self._kernels.preferred_for_matmul and inputs_divisible(model, 2):
            linears = Linears("native", options.min_row_tile, self.linear, self.linear, self.linear)
            return simulate_quantisation(linears, scheme)
        return torch_linears(self._kernels.dtype, torch.device("cpu"), options)

    def _quantising(self, bits: int, activation_bits: int = 0) -> MakeLinear:
        return lambda weight, bias: NativeLinear(
            quantise(weight, bits), bias, kernels=self._kernels, activation_bits=activation_bits
        )

    def attention(self, batch: Batch, store: KVStore) -> NativeAttention:
        return NativeAttention(self._kernels, batch, store)

    def rms_norm(self, rows: Tensor, weight: Tensor, eps: float) -> Tensor:
        return self._kernels.norm(rows, weight, eps)

    def fuse_layers(self, model: Any, trace: ModelTrace, linears: Linears, layout: Layout) -> int:
        return fusion.fuse_layers(self._kernels, model, trace, linears, layout)

    def fuse_model(self, model: Any, trace: ModelTrace, layout: Layout) -> FusedModel | None:
        return fusion.fuse_model(self._kernels, model, trace, layout)

    def drafter_kernels(self, widths: Iterable[int], head_dim: int = 0) -> DrafterKernels | None:
        # Unlike a target, a drafter uses these matmuls even with AMX: it has few rows, so it is memory-bound.
        return self if head_dim <= self.max_head_dim and all(width % 2 == 0 for width in widths) else None

    def block_model(self, weights: BlockWeights, table: BlockTable, *, max_blocks: int, int8: bool) -> NativeBlockModel:
        return NativeBlockModel(self._kernels, weights, table, max_blocks=max_blocks, int8=int8)

    def numerics_facts(self, layout: Layout) -> dict[str, str]:
        del layout  # the query tile does not affect the results
        return {"attention": "native", "native": self._kernels.identity}

    def report(self) -> dict[str, Any]:
        kernels = self._kernels
        rates = asdict(roofline.measure(kernels)) if kernels.preferred_for_matmul else None
        return {"kernels": kernels.variant.name, "numerics": kernels.variant.numerics, "rates": rates}
