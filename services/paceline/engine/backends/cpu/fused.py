"""Llama-shaped decoder layers on the CPU kernels. ``fusion`` decides when they may replace a model's own.

A fused layer runs: norm, one matmul for q, k and v, RoPE and attention, output matmul, norm, one matmul for gate and
up, activation(gate) · up, down matmul. ``layer_parts`` lists its options.
"""

from __future__ import annotations

import ctypes
import weakref
from typing import Any

import torch
from torch import Tensor, nn

from paceline.engine.backends.cpu.attention import NativeAttention, bind_kv, layer_arguments
from paceline.engine.backends.cpu.layer_parts import LayerParts, has_unit_offset, norm_eps
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.native import DecoderArguments, Kernels, LayerArguments, NormArguments
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.layers.attention import current_attention
from paceline.engine.layers.linear import Linear, MakeLinear, merge_linears
from paceline.engine.models.taps import LayerStack


class FusedLayer(nn.Module):
    """Copies a layer's weights into linear layers created by ``make``. ``options`` are those of its attention."""

    def __init__(self, parts: LayerParts, options: dict[str, Any], kernels: Kernels, make: MakeLinear) -> None:
        super().__init__()
        self.index = int(parts.attention.layer_idx)  # in the KV cache
        self.norm_type = type(parts.norms[0])
        self._kernels = kernels
        self._activation = parts.activation
        self._norms, self._output_norms, self._head_norms = (
            [FusedNorm(norm, kernels) for norm in norms]
            for norms in (parts.norms, parts.output_norms, parts.head_norms)
        )
        arguments = self._arguments = layer_arguments(parts.shape, parts.heads, options)
        arguments.unrotated_dims = parts.shape.key_dim - parts.rotary_dim
        if parts.head_norms:
            arguments.query_norm, arguments.key_norm = (norm.arguments for norm in self._head_norms)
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
        qkv = self._qkv_proj(self._norms[0](rows))
        attended = attention.attend_with_rope(self.index, self._arguments, qkv, cos, sin)
        rows = self._add_projection(0, self._o_proj, attended, rows)
        inner = self._kernels.gate(self._gate_up_proj(self._norms[1](rows)), self._activation)
        return self._add_projection(1, self._down_proj, inner, rows)[None]

    def _add_projection(self, index: int, linear: Linear, rows: Tensor, residual: Tensor) -> Tensor:
        if not self._output_norms:
            return linear.forward_add(rows, residual)
        return residual + self._output_norms[index].forward(linear(rows))

    def decoder_arguments(self) -> DecoderArguments | None:
        """Describe the layer to the kernels, or return None if its matmuls run in torch."""
        linears = [self._qkv_proj, self._o_proj, self._gate_up_proj, self._down_proj]
        native = [linear for linear in linears if isinstance(linear, NativeLinear)]
        if len(native) < len(linears):
            return None
        decoder = decoder_arguments(self._arguments, native, *(norm.arguments for norm in self._norms))
        decoder.activation = self._activation
        if self._output_norms:
            decoder.attention_output_norm, decoder.mlp_output_norm = (norm.arguments for norm in self._output_norms)
        return decoder


class FusedNorm(nn.Module):
    """An RMSNorm over [..., N, H]. Its ``arguments`` are valid while it lives."""

    def __init__(self, norm: Any, kernels: Kernels) -> None:
        super().__init__()
        self._weight = norm.weight.detach()
        self.arguments = NormArguments(self._weight.data_ptr(), norm_eps(norm), has_unit_offset(norm))
        self._kernels = kernels

    def forward(self, hidden_states: Tensor) -> Tensor:
        rows, norm = hidden_states.flatten(0, -2).contiguous(), self.arguments
        return self._kernels.norm(rows, self._weight, norm.eps, unit_offset=norm.unit_offset).view_as(hidden_states)


class FusedRotary(nn.Module):
    """The rotary tables of a stack. Each has fixed frequencies [rotary_dim / 2], and a factor for cosines and sines."""

    def __init__(self, frequencies: list[Tensor], scalings: list[float], kernels: Kernels) -> None:
        super().__init__()
        self.frequencies = torch.stack(frequencies).detach().to(torch.float32)
        self.scalings = torch.tensor(scalings, dtype=torch.float64)
        self._tables = list(zip(self.frequencies, scalings, strict=True))
        self._kernels = kernels

    def forward(self, _states: Tensor, position_ids: Tensor, layer_type: str = "") -> tuple[Tensor, Tensor]:
        """Return cosines and sines, [tables, N, rotary_dim]."""
        del layer_type  # the stack has layers of every type
        positions = position_ids.flatten(0, -2)[0]  # a multimodal model has several axes, which are equal for text
        cos, sin = zip(*(self._kernels.rotary(positions.contiguous(), *table) for table in self._tables), strict=True)
        return torch.stack(cos), torch.stack(sin)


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
    attention: LayerArguments, linears: list[NativeLinear], attention_norm: NormArguments, mlp_norm: NormArguments
) -> DecoderArguments:
    """Describe a layer from its qkv, output, gate-up and down projections and its two norms, which must stay alive."""
    return DecoderArguments(
        attention,
        *(linear.arguments for linear in linears),
        attention_norm,
        mlp_norm,
        linears[0].in_features,
        linears[-1].in_features,
    )


def workspace_width(decoder: DecoderArguments) -> int:
    """Return the number of temporary elements per row that layers.cpp needs."""
    shape = decoder.attention
    return int(decoder.width + (3 * shape.heads + 2 * shape.kv_heads) * shape.key_dim + 3 * decoder.inner)
