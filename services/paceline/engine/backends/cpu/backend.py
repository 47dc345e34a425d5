"""The ``KernelBackend`` over the C++ kernels."""

from collections.abc import Iterable
from dataclasses import asdict
from functools import partial
from typing import Any

import torch
from torch import Tensor

from paceline.engine.backends.cpu import fusion, native, roofline
from paceline.engine.backends.cpu.attention import NativeAttention
from paceline.engine.backends.cpu.block_model import NativeBlockModel
from paceline.engine.backends.cpu.experts import NativeExperts
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.sampler import NativeSampler
from paceline.engine.backends.cpu.variants import BLOCK_MATMUL_REVISION
from paceline.engine.backends.interface import (
    BlockWeights,
    DrafterKernels,
    FallbackReason,
    FusedModel,
    KernelBackend,
    torch_matmuls_requested,
)
from paceline.engine.backends.torch.linear import simulate_quantisation, torch_linears
from paceline.engine.batch import Batch, Layout
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.layers.activations import Activation
from paceline.engine.layers.linear import LinearOptions, Linears, MakeLinear, has_block_weights, inputs_divisible
from paceline.engine.layers.quantisation import PER_OUTPUT_INT8
from paceline.engine.probe import ModelTrace
from paceline.engine.sampling.sampler import FastSampler


def create(dtype: torch.dtype, device: torch.device, numerics: str) -> KernelBackend | FallbackReason:
    kernels = native.find(dtype, device, numerics)
    return kernels if isinstance(kernels, FallbackReason) else CpuBackend(kernels)


class CpuBackend:
    max_head_dim: float = native.MAX_KEY_DIM
    ragged = True
    kv_layout = "kernels"

    def __init__(self, kernels: native.Kernels) -> None:
        self._kernels = kernels
        self.name = f"cpu, variant {kernels.variant.name}"
        self.fallback = kernels.fallback
        self.sampler: FastSampler | None = NativeSampler(kernels)

    def linear(self, weight: Tensor, bias: Tensor | None) -> NativeLinear:
        return NativeLinear(weight, bias, kernels=self._kernels)

    def linears(self, model: Any, options: LinearOptions) -> Linears:
        # The kernels read four quantised inputs at a time, or two bfloat16 ones.
        scheme = options.scheme
        make = partial(NativeLinear, kernels=self._kernels, temporary=True)
        cached = partial(NativeLinear, kernels=self._kernels, cache=options.cache, checked=set())
        if (scheme is not None or has_block_weights(model)) and inputs_divisible(model, 4):
            formats = (None, None) if scheme is None else (scheme.layer_format, scheme.head_format)
            make_layer, make_head = (partial(cached, quantise_to=weight_format) for weight_format in formats)
            name = "native int8" if formats[0] == PER_OUTPUT_INT8 else f"native blocks {BLOCK_MATMUL_REVISION}"
            return Linears(
                name, options.min_row_tile, make, make_layer, make_head, quantises=True, make_experts=self._experts
            )
        if options.deterministic and not torch_matmuls_requested() and inputs_divisible(model, 2):
            linears = Linears("native", options.min_row_tile, make, cached, cached, make_experts=self._experts)
            return simulate_quantisation(linears, scheme)
        return torch_linears(self._kernels.dtype, torch.device("cpu"), options)

    def _experts(self, experts: Any, name: str, make: MakeLinear) -> NativeExperts:
        return NativeExperts(experts, name, self._kernels, make)

    def gate(self, gate_up: Tensor, activation: Activation) -> Tensor:
        return self._kernels.gate(gate_up, activation)

    def attention(self, batch: Batch, store: KVStore) -> NativeAttention:
        return NativeAttention(self._kernels, batch, store)

    def rms_norm(self, rows: Tensor, weight: Tensor, eps: float) -> Tensor:
        return self._kernels.norm(rows, weight, eps)

    def fuse_layers(self, model: Any, trace: ModelTrace, linears: Linears, layout: Layout) -> int:
        return fusion.fuse_layers(self._kernels, model, trace, linears, layout)

    def fuse_model(self, model: Any, trace: ModelTrace, layout: Layout) -> FusedModel | None:
        return fusion.fuse_model(self._kernels, model, trace, layout)

    def drafter_kernels(self, widths: Iterable[int], head_dim: int = 0) -> DrafterKernels | None:
        return self if head_dim <= self.max_head_dim and all(width % 2 == 0 for width in widths) else None

    def block_model(self, weights: BlockWeights, table: BlockTable, *, max_blocks: int, int8: bool) -> NativeBlockModel:
        return NativeBlockModel(self._kernels, weights, table, max_blocks=max_blocks, int8=int8)

    def numerics_facts(self, layout: Layout) -> dict[str, str]:
        del layout  # the query tile does not affect the results
        return {"attention": "native", "native": self._kernels.identity}

    def report(self) -> dict[str, Any]:
        kernels = self._kernels
        rates = asdict(roofline.measure(kernels))
        variant, fallback = kernels.variant, None if self.fallback is None else asdict(self.fallback)
        return {"kernels": variant.name, "numerics": variant.numerics, "rates": rates, "fallback": fallback}
