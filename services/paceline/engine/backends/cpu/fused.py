"""Llama-shaped decoder layers on the CPU kernels. ``fusion`` decides when they may replace a model's own.

A fused layer runs: norm, one matmul for q, k and v, RoPE and attention, output matmul, norm, one matmul for gate and
up, silu(gate) · up, down matmul.
"""

from __future__ import annotations

import ctypes
import weakref
from typing import Any

import torch
from torch import Tensor, nn

from paceline.engine.backends.cpu.attention import NativeAttention, bind_kv, layer_arguments
from paceline.engine.backends.cpu.layer_parts import LayerParts
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.native import DecoderArguments, Kernels, LayerArguments
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.layers.attention import current_attention
from paceline.engine.layers.linear import MakeLinear, merge_linears
from paceline.engine.models.taps import LayerStack


class FusedLayer(nn.Module):
    """Copies a layer's weights into linear layers created by ``make``. ``options`` are those of its attention."""

    def __init__(self, parts: LayerParts, options: dict[str, Any], kernels: Kernels, make: MakeLinear) -> None:
        super().__init__()
        self.index = int(parts.attention.layer_idx)  # in the KV cache
        self.norm_type = type(parts.norms[0])
        self._kernels = kernels
        self._input_norm, self._mlp_norm = map(_weight_and_eps, parts.norms)
        self._head_norms = [norm.weight.detach() for norm in parts.head_norms]  # the arguments point into them
        arguments = self._arguments = layer_arguments(parts.shape, parts.heads, options)
        arguments.unrotated_dims = parts.shape.key_dim - parts.rotary_dim
        if parts.head_norms:
            arguments.query_norm, arguments.key_norm = (weight.data_ptr() for weight in self._head_norms)
            arguments.eps = parts.head_norms[0].variance_epsilon
        name = f"layer {self.index}"
        self._qkv_proj = merge_linears(make, f"{name} qkv", *parts.qkv)
        self._o_proj = merge_linears(make, f"{name} output", parts.output)
        self._gate_up_proj = merge_linears(make, f"{name} gate_up", *parts.gate_up)
        self._down_proj = merge_linears(make, f"{name} down", parts.down)

    def forward(self, hidden_states: Tensor, *, position_embeddings: tuple[Tensor, Tensor], **_: Any) -> Tensor:
        """``hidden_states`` is [1, N, H]; ``position_embeddings`` are cosines and sines, [1, N, rotary_dim]."""
        attention = current_attention.get()
        assert isinstance(attention, NativeAttention), attention
        rows = hidden_states[0]
        cos, sin = (part.contiguous() for part in position_embeddings)
        qkv = self._qkv_proj(self._kernels.norm(rows, *self._input_norm))
        attended = attention.attend_with_rope(self.index, self._arguments, qkv, cos, sin)
        rows = self._o_proj.forward_add(attended, rows)
        gate_up = self._gate_up_proj(self._kernels.norm(rows, *self._mlp_norm))
        return self._down_proj.forward_add(self._kernels.gate(gate_up), rows)[None]

    def decoder_arguments(self) -> DecoderArguments | None:
        """Describe the layer to the kernels, or return None if its matmuls run in torch."""
        linears = [self._qkv_proj, self._o_proj, self._gate_up_proj, self._down_proj]
        native = [linear for linear in linears if isinstance(linear, NativeLinear)]
        if len(native) < len(linears):
            return None
        return decoder_arguments(self._arguments, native, self._input_norm, self._mlp_norm)


class FusedNorm(nn.Module):
    """The decoder's final RMSNorm, over [1, N, H]."""

    def __init__(self, norm: nn.Module, kernels: Kernels) -> None:
        super().__init__()
        self.weight_and_eps = _weight_and_eps(norm)
        self._kernels = kernels

    def forward(self, hidden_states: Tensor) -> Tensor:
        return self._kernels.norm(hidden_states[0].contiguous(), *self.weight_and_eps)[None]


class FusedRotary(nn.Module):
    """A rotary embedding with fixed frequencies [rotary_dim / 2]. ``scaling`` multiplies its cosines and sines."""

    def __init__(self, frequencies: Tensor, scaling: float, kernels: Kernels) -> None:
        super().__init__()
        self.frequencies = frequencies.detach().to(torch.float32).contiguous()
        self.scaling = scaling
        self._kernels = kernels

    def forward(self, _states: Tensor, position_ids: Tensor) -> tuple[Tensor, Tensor]:
        positions = position_ids.flatten(0, -2)[0]  # a multimodal model has several axes, which are equal for text
        cos, sin = self._kernels.rotary(positions.contiguous(), self.frequencies, self.scaling)
        return cos[None], sin[None]


class FusedStack(LayerStack):
    """Runs all layers in one native call, with bitwise the same result as running them one by one."""

    def __init__(self, layers: list[FusedLayer], decoders: list[DecoderArguments], kernels: Kernels) -> None:
        super().__init__()
        self._layers = layers  # ``decoders`` point into their weights
        self._kernels = kernels
        self.decoders = (DecoderArguments * len(decoders))(*decoders)
        self._workspace_width = max(map(workspace_width, decoders))
        self._bound: weakref.ref[KVStore] | None = None  # weak, so that a scratch cache can be freed

    def forward(self, hidden_states: Tensor, *, position_embeddings: tuple[Tensor, Tensor], **_: Any) -> Tensor:
        attention = current_attention.get()
        assert isinstance(attention, NativeAttention), attention
        self.bind(attention.store)
        rows = hidden_states[0].clone()
        cos, sin = (part.contiguous() for part in position_embeddings)
        workspace = rows.new_empty(len(rows), self._workspace_width)
        # The native call is split after every layer whose output is recorded.
        ends = {layer + 1 for layer in self.recorder.layers} if self.recorder is not None else set()
        start = 0
        for end in sorted(ends | {len(self.decoders)}):
            self._kernels.layers(
                ctypes.addressof(self.decoders) + start * ctypes.sizeof(DecoderArguments),
                end - start,
                attention.step_address,
                rows.data_ptr(),
                cos.data_ptr(),
                sin.data_ptr(),
                workspace.data_ptr(),
                len(rows),
            )
            start = end
            if self.recorder is not None:
                self.recorder.record(end - 1, rows)
        return rows[None]

    def bind(self, store: KVStore) -> None:
        if self._bound is not None and self._bound() is store:
            return
        for layer, decoder in zip(self._layers, self.decoders, strict=True):
            bind_kv(decoder.attention, store, layer.index)
        self._bound = weakref.ref(store)


def decoder_arguments(
    attention: LayerArguments, linears: list[NativeLinear], *norms: tuple[Tensor, float]
) -> DecoderArguments:
    """Describe a layer from its qkv, output, gate-up and down projections and its two norms, which must stay alive."""
    return DecoderArguments(
        attention,
        *(linear.arguments for linear in linears),
        tuple(weight.data_ptr() for weight, _ in norms),
        tuple(eps for _, eps in norms),
        linears[0].in_features,
        linears[-1].in_features,
    )


def workspace_width(decoder: DecoderArguments) -> int:
    """Return the number of temporary elements per row that layers.cpp needs."""
    shape = decoder.attention
    return int(decoder.width + (3 * shape.heads + 2 * shape.kv_heads) * shape.key_dim + 3 * decoder.inner)


def _weight_and_eps(norm: Any) -> tuple[Tensor, float]:
    return norm.weight.detach(), float(norm.variance_epsilon)
