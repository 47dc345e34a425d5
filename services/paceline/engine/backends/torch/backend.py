"""The ``KernelBackend`` that uses only torch operations and fuses nothing."""

import math
from typing import Any

import torch
from torch import Tensor

from paceline.engine.backends.interface import DrafterKernels, FallbackReason, FusedModel
from paceline.engine.backends.torch.attention import TorchAttention
from paceline.engine.backends.torch.linear import torch_linears
from paceline.engine.batch import KV_BLOCK, Batch, Layout
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.layers.activations import Activation
from paceline.engine.layers.attention import AttentionBackend
from paceline.engine.layers.linear import LinearOptions, Linears
from paceline.engine.layers.projection import rms_norm
from paceline.engine.sampling.sampler import FastSampler


class TorchBackend:
    name = "torch"
    max_head_dim = math.inf
    ragged = False
    kv_layout = "plain"
    fallback: FallbackReason | None = None
    sampler: FastSampler | None = None
    rms_norm = staticmethod(rms_norm)

    def __init__(self, dtype: torch.dtype, device: torch.device) -> None:
        self._dtype = dtype
        self._device = device

    def linears(self, _model: Any, options: LinearOptions) -> Linears:
        return torch_linears(self._dtype, self._device, options)

    def gate(self, gate_up: Tensor, activation: Activation) -> Tensor:
        return activation.apply(*gate_up.chunk(2, 1))

    def attention(self, batch: Batch, store: KVStore) -> AttentionBackend:
        return TorchAttention(batch, store)

    def fuse_layers(self, *_: Any, **__: Any) -> int:
        return 0

    def fuse_model(self, *_: Any, **__: Any) -> FusedModel | None:
        return None

    def drafter_kernels(self, *_: Any, **__: Any) -> DrafterKernels | None:
        return None

    def numerics_facts(self, layout: Layout) -> dict[str, str]:
        attention = f"float32 tree, blockwise softmax, query tile {layout.query_tile}, block {KV_BLOCK}"
        return {"attention": attention, "native": "none"}

    def report(self) -> dict[str, Any]:
        return {"kernels": None, "numerics": None, "rates": None}
