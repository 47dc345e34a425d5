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
from paceline.engine.backends.cpu.experts import NativeExperts
from paceline.engine.backends.cpu.layer_parts import AttentionParts, LayerParts, has_unit_offset, norm_eps
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.native import DecoderArguments, Kernels, LayerArguments, NormArguments
from paceline.engine.backends.cpu.recurrence import bind_states, recurrence_arguments, recurrence_weights
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.layers.attention import current_attention
from paceline.engine.layers.linear import Linear, MakeLinear, merge_linears
from paceline.engine.layers.matrix import Matrix
from paceline.engine.layers.recurrent import RecurrentLayer
from paceline.engine.models.taps import LayerStack


class FusedLayer(nn.Module):
    """Copies a layer's weights into linear layers.

    Args:
        index: the layer's number.
        options: those of its attention.
        make: creates the linear layers. A mixture of experts needs native ones.
    """

    def __init__(
        self, index: int, parts: LayerParts, options: dict[str, Any], kernels: Kernels, make: MakeLinear
    ) -> None:
        super().__init__()
        self.norm_type = type(parts.norms[0])
        self._kernels = kernels
        self._norms, self._output_norms = (
            [FusedNorm(norm, kernels) for norm in norms] for norms in (parts.norms, parts.output_norms)
        )
        decoder = self._decoder = DecoderArguments(width=parts.mixer.out_proj.out_features)
        decoder.attention_norm, decoder.mlp_norm = (norm.arguments for norm in self._norms)
        if self._output_norms:
            decoder.attention_output_norm, decoder.mlp_output_norm = (norm.arguments for norm in self._output_norms)
        if isinstance(parts.mixer, AttentionParts):
            self._add_attention(parts.mixer, options)
        else:
            self._add_recurrence(parts.mixer)
        name = f"layer {index}"
        self._linears = {  # by their fields in ``DecoderArguments``
            "qkv_proj": merge_linears(make, f"{name} qkv", *parts.mixer.in_projs),
            "o_proj": merge_linears(make, f"{name} output", parts.mixer.out_proj),
        }
        if parts.mlp is not None:
            self._linears["gate_up_proj"] = merge_linears(make, f"{name} gate_up", *parts.mlp.gate_up)
            self._linears["down_proj"] = merge_linears(make, f"{name} down", parts.mlp.down)
            decoder.inner = parts.mlp.down.in_features
            decoder.activation = parts.mlp.activation
        if parts.mixture is not None:
            self._add_mixture(parts.mixture, name, make)

    def _add_attention(self, parts: AttentionParts, options: dict[str, Any]) -> None:
        self._cache_index = int(parts.module.layer_idx)
        self._head_norms = [FusedNorm(norm, self._kernels) for norm in parts.head_norms]
        arguments = layer_arguments(parts.shape, parts.heads, options)
        arguments.unrotated_dims = parts.shape.key_dim - parts.rotary_dim
        arguments.output_gate = parts.has_gate
        if parts.head_norms:
            arguments.query_norm, arguments.key_norm = (norm.arguments for norm in self._head_norms)
        self._decoder.attention = arguments

    def _add_recurrence(self, layer: RecurrentLayer) -> None:
        self._cache_index = layer.index
        self._recurrence_weights = recurrence_weights(layer)  # the arguments point into them
        self._decoder.recurrence = recurrence_arguments(layer)

    def _add_mixture(self, mixture: Any, name: str, make: MakeLinear) -> None:
        experts = NativeExperts(mixture.experts, f"{name} experts", self._kernels, make)
        gates = [mixture.gate, *([mixture.shared_expert_gate] if self._decoder.inner else [])]
        # Never quantised, because a small error there changes the choice of experts.
        weights = Matrix(tuple(gate.weight for gate in gates)).dense()
        router = NativeLinear(weights, None, kernels=self._kernels, temporary=True)
        self._mixture = nn.ModuleList([experts, router])  # the arguments point into them
        arguments = experts.arguments
        arguments.router = router.arguments
        arguments.used = mixture.gate.top_k
        arguments.normalises = getattr(mixture.gate, "norm_topk_prob", True)
        self._decoder.experts = arguments

    def forward(self, hidden_states: Tensor, *, position_embeddings: tuple[Tensor, Tensor], **_: Any) -> Tensor:
        """``hidden_states`` is [1, N, H]; ``position_embeddings`` are cosines and sines, [1, N, rotary_dim]."""
        decoder, linears = self._decoder, self._linears
        if decoder.experts.count:
            stacked: Tensor = FusedStack([self], self._kernels)(hidden_states, position_embeddings=position_embeddings)
            return stacked
        attention = current_attention.get()
        assert isinstance(attention, NativeAttention), attention
        rows = hidden_states[0]
        projected = linears["qkv_proj"](self._norms[0](rows))
        if decoder.recurrence.channels:
            mixed = attention.recur_with(self._cache_index, decoder.recurrence, projected)
        else:
            cos, sin = (part.contiguous() for part in position_embeddings)
            mixed = attention.attend_with_rope(self._cache_index, decoder.attention, projected, cos, sin)
        rows = self._add_projection(0, linears["o_proj"], mixed, rows)
        inner = self._kernels.gate(linears["gate_up_proj"](self._norms[1](rows)), decoder.activation)
        return self._add_projection(1, linears["down_proj"], inner, rows)[None]

    def _add_projection(self, index: int, linear: Linear, rows: Tensor, residual: Tensor) -> Tensor:
        if not self._output_norms:
            return linear.forward_add(rows, residual)
        return residual + self._output_norms[index].forward(linear(rows))

    @property
    def is_native(self) -> bool:
        """Whether its matmuls run on the kernels, which ``decoder_arguments`` requires."""
        return all(isinstance(linear, NativeLinear) for linear in self._linears.values())

    def decoder_arguments(self) -> DecoderArguments:
        """Describe the layer to the kernels. ``bind`` must be called before use."""
        for field, linear in self._linears.items():
            setattr(self._decoder, field, linear.arguments)
        return self._decoder

    def bind(self, decoder: DecoderArguments, store: KVStore) -> None:
        if store.states is not None and decoder.recurrence.channels:
            bind_states(decoder.recurrence, store.states, self._cache_index)
        else:
            bind_kv(decoder.attention, store, self._cache_index)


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

    def __init__(self, layers: list[FusedLayer], kernels: Kernels) -> None:
        super().__init__()
        decoders = [layer.decoder_arguments() for layer in layers]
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
            layer.bind(decoder, store)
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
    attention, recurrence = decoder.attention, decoder.recurrence
    mixer = ((3 + attention.output_gate) * attention.heads + 2 * attention.kv_heads) * attention.key_dim
    mixer += recurrence.inputs + 2 * recurrence.outputs
    return int((2 if decoder.experts.count else 1) * decoder.width + mixer + 3 * decoder.inner)
