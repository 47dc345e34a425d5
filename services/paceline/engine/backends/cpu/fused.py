"""Llama-shaped decoder layers on the CPU kernels. ``fusion`` decides when they may replace a model's own.

A fused layer runs: norm, one matmul for q, k and v, RoPE and attention, output matmul, norm, one matmul for gate and
up, activation(gate) · up, down matmul. ``layer_formula`` lists its options.
"""

import ctypes
import weakref
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn

from paceline.engine.backends.cpu.attention import NativeAttention, bind_kv, layer_arguments
from paceline.engine.backends.cpu.experts import NativeExperts
from paceline.engine.backends.cpu.layer_formula import (
    AttentionParts,
    LayerParts,
    MixtureParts,
    Rotation,
    norm_eps,
    norm_kind,
    with_both_halves,
)
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.native import DecoderArguments, Kernels, LayerArguments, NormArguments
from paceline.engine.backends.cpu.recurrence import bind_states, recurrence_arguments, recurrence_weights
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.layers.attention import current_attention, kv_layer
from paceline.engine.layers.linear import Linear, MakeLinear, merge_linears
from paceline.engine.layers.matrix import Matrix
from paceline.engine.layers.recurrent import RecurrentLayer
from paceline.engine.models.taps import LayerStack


class FusedLayer(nn.Module):
    """Copies a layer's weights into linear layers.

    Args:
        index: the layer's number.
        options: those of its attention.
        make: creates the linear layers. See ``LayerParts.needs_native_linears``.
    """

    def __init__(
        self, index: int, parts: LayerParts, options: dict[str, Any], kernels: Kernels, make: MakeLinear
    ) -> None:
        super().__init__()
        self.norm_type = type((parts.norms or parts.output_norms)[0])
        self.rotary_dim = 0
        self._kernels = kernels
        self._is_stacked_only = parts.needs_native_linears
        self._referenced: list[Any] = []  # the arguments point into these
        width = parts.mixer.out_proj.out_features
        self._norms, self._output_norms = (
            [FusedNorm(norm, kernels) for norm in norms] for norms in (parts.norms, parts.output_norms)
        )
        self._projection_norms: list[FusedNorm] = []
        decoder = self._decoder = DecoderArguments(width=width)
        if self._norms:
            decoder.attention_norm, decoder.mlp_norm = (norm.arguments for norm in self._norms)
        if self._output_norms:
            decoder.attention_output_norm, decoder.mlp_output_norm = (norm.arguments for norm in self._output_norms)
        if isinstance(parts.mixer, AttentionParts):
            self._add_attention(parts.mixer, options)
        else:
            self._add_recurrence(parts.mixer)
        name = f"layer {index}"
        self._linears: Any = nn.ModuleDict()  # by their fields in ``DecoderArguments``
        self._linears["qkv_proj"] = merge_linears(make, f"{name} qkv", *parts.mixer.in_projs)
        self._linears["o_proj"] = merge_linears(make, f"{name} output", parts.mixer.out_proj)
        if parts.mlp is not None:
            self._linears["gate_up_proj"] = merge_linears(make, f"{name} gate_up", *parts.mlp.gate_up)
            self._linears["down_proj"] = merge_linears(make, f"{name} down", parts.mlp.down)
            decoder.inner = parts.mlp.down.in_features
            decoder.activation = parts.mlp.activation
        if parts.mixture is not None:
            self._add_mixture(parts.mixture, name, make)
        if parts.layer_input:
            self._add_layer_input(parts.layer_input, name, make)
        if parts.output_scale is not None:
            decoder.output_scale = float(parts.output_scale)

    def _keep[T](self, owner: T) -> T:
        self._referenced.append(owner)
        return owner

    def _norm_arguments(self, norm: Any, weight: Tensor | None = None) -> NormArguments:
        return self._keep(FusedNorm(norm, self._kernels, weight)).arguments

    def _add_attention(self, parts: AttentionParts, options: dict[str, Any]) -> None:
        self._cache_index = kv_layer(parts.module)
        self.rotary_dim = parts.rotary_dim
        arguments = layer_arguments(parts.shape, parts.heads, options)
        arguments.unrotated_dims = parts.shape.key_dim - parts.rotary_dim
        arguments.output_gate = parts.has_gate
        arguments.kv_source = parts.kv_source
        ones = torch.ones(parts.shape.key_dim, dtype=self._kernels.dtype)
        for field, norm in zip(("query_norm", "key_norm", "value_norm"), parts.head_norms, strict=False):
            setattr(arguments, field, self._norm_arguments(norm, getattr(norm, "weight", ones)))
        if parts.sinks is not None:
            arguments.sinks = self._keep(parts.sinks.detach().float()).data_ptr()
        self._decoder.attention = arguments
        self._projection_norms = [FusedNorm(norm, self._kernels) for norm in parts.projection_norms]
        for field, norm in zip(("all_queries_norm", "all_keys_norm"), self._projection_norms, strict=False):
            setattr(self._decoder, field, norm.arguments)

    def _add_recurrence(self, layer: RecurrentLayer) -> None:
        self._cache_index = layer.index
        self._keep(recurrence_weights(layer))
        self._decoder.recurrence = recurrence_arguments(layer)

    def _add_mixture(self, parts: MixtureParts, name: str, make: MakeLinear) -> None:
        self._experts = NativeExperts(parts.experts, f"{name} experts", self._kernels, make)
        arguments, router = self._experts.arguments, parts.router
        if parts.block is not None:
            gates = [router, *([parts.block.shared_expert_gate] if self._decoder.inner else [])]
            arguments.used = router.top_k
        else:
            gates = [router.proj]
            arguments.used = router.config.top_k_experts
            arguments.scales = self._keep(router.per_expert_scale.detach().float()).data_ptr()
            arguments.router_norm = self._norm_arguments(router.norm, router.scale * router.scalar_root_size)
            norms = map(self._norm_arguments, parts.norms)
            arguments.input_norm, arguments.shared_output_norm, arguments.output_norm = norms
        # Never quantised, because a small error there changes the choice of experts.
        weights, bias = Matrix(tuple(gate.weight for gate in gates)).dense(), getattr(router, "bias", None)
        arguments.router = self._keep(NativeLinear(weights, bias, kernels=self._kernels, temporary=True)).arguments
        arguments.normalises = getattr(router, "norm_topk_prob", True)
        self._decoder.experts = arguments

    def _add_layer_input(self, modules: list[Any], name: str, make: MakeLinear) -> None:
        gate, projection, norm = modules
        arguments = self._decoder.layer_input
        arguments.width = gate.out_features
        self._input_gate = merge_linears(make, f"{name} input gate", gate)
        self._input_projection = merge_linears(make, f"{name} input projection", projection)
        arguments.gate_proj = self._input_gate.arguments
        arguments.out_proj = self._input_projection.arguments
        arguments.norm = self._norm_arguments(norm)

    def forward(
        self, hidden_states: Tensor, layer_input: Tensor | None = None, *, position_embeddings: Rotation, **_: Any
    ) -> Tensor:
        """``hidden_states`` is [1, N, H]; ``position_embeddings`` are cosines and sines, [1, N, rotary_dim]."""
        decoder, linears = self._decoder, self._linears
        if self._is_stacked_only:
            stack = FusedStack([self], self._kernels)
            return stack.forward(hidden_states, layer_input, position_embeddings=position_embeddings)
        attention = current_attention.get()
        assert isinstance(attention, NativeAttention), attention
        rows = hidden_states[0]
        projected = linears["qkv_proj"](self._norm_input(0, rows))
        if decoder.recurrence.channels:
            mixed = attention.recur_with(self._cache_index, decoder.recurrence, projected)
        else:
            self._norm_across_heads(projected)
            cos, sin = _kernel_rotation(position_embeddings, self.rotary_dim, rows.dtype)
            mixed = attention.attend_with_rope(self._cache_index, decoder.attention, projected, cos, sin)
        rows = self._add_projection(0, linears["o_proj"], mixed, rows)
        inner = self._kernels.gate(linears["gate_up_proj"](self._norm_input(1, rows)), decoder.activation)
        return self._add_projection(1, linears["down_proj"], inner, rows)[None]

    def _norm_input(self, index: int, rows: Tensor) -> Tensor:
        return self._norms[index].forward(rows) if self._norms else rows

    def _norm_across_heads(self, qkv: Tensor) -> None:
        start = 0
        for norm in self._projection_norms:
            part = qkv[:, start : start + norm.width]
            part.copy_(norm(part))
            start += norm.width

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
    """An RMSNorm over [..., N, H], optionally with another weight. Its ``arguments`` are valid while it lives."""

    def __init__(self, norm: Any, kernels: Kernels, weight: Tensor | None = None) -> None:
        super().__init__()
        self._weight = (norm.weight if weight is None else weight).detach()
        self.width = len(self._weight)
        self._kind = norm_kind(norm)
        self.arguments = NormArguments(self._weight.data_ptr(), norm_eps(norm), self._kind)
        self._kernels = kernels

    def forward(self, hidden_states: Tensor) -> Tensor:
        rows = hidden_states.flatten(0, -2).contiguous()
        return self._kernels.norm(rows, self._weight, self.arguments.eps, self._kind).view_as(hidden_states)


class FusedRotary(nn.Module):
    """The rotary tables of a stack. Each has fixed frequencies [rotary_dim / 2], and a factor for cosines and sines.

    Args:
        sections: how many frequencies follow each axis of Qwen3.5's positions. The axes take turns.

    Attributes:
        frequencies: those of all tables, one after another.
        dims: each table's rotary_dim.
    """

    def __init__(
        self, frequencies: list[Tensor], scalings: list[float], kernels: Kernels, sections: Sequence[int] | None = None
    ) -> None:
        super().__init__()
        self._sections = sections
        self.frequencies = torch.cat(frequencies).detach().to(torch.float32)
        self.scalings = torch.tensor(scalings, dtype=torch.float64)
        self.dims = [2 * len(table) for table in frequencies]
        self._tables = list(zip(torch.split(self.frequencies, list(map(len, frequencies))), scalings, strict=True))
        self._kernels = kernels

    def rotations(self, position_ids: Tensor) -> list[Rotation]:
        """Return each table's cosines and sines, [N, rotary_dim]."""
        axes = position_ids.flatten(0, -2).contiguous()
        rotations = [self._kernels.rotary(axes[0], *table) for table in self._tables]
        if self._sections is not None and len(axes) > 1:  # the axes differ only within images
            [table] = self._tables
            for axis in (1, 2):
                own = slice(axis, 3 * self._sections[axis], 3)
                for values, others in zip(rotations[0], self._kernels.rotary(axes[axis], *table), strict=True):
                    values.view(len(values), 2, -1)[..., own] = others.view(len(others), 2, -1)[..., own]
        return rotations

    def forward(self, _states: Tensor, position_ids: Tensor, layer_type: str = "") -> Rotation:
        """Return the cosines and the sines of all tables, flattened."""
        del layer_type  # the stack has layers of every type
        cos, sin = zip(*self.rotations(position_ids), strict=True)
        return torch.cat([part.flatten() for part in cos]), torch.cat([part.flatten() for part in sin])


class FusedStack(LayerStack):
    """Runs all layers in one native call, with bitwise the same result as running them one by one."""

    def __init__(self, layers: list[FusedLayer], kernels: Kernels) -> None:
        super().__init__()
        decoders = [layer.decoder_arguments() for layer in layers]
        self._layers = layers  # ``decoders`` point into their weights
        self._kernels = kernels
        self.decoders = (DecoderArguments * len(decoders))(*decoders)
        self._rotary_dim = max(layer.rotary_dim for layer in layers)
        self._workspace_width = max(map(workspace_width, decoders))
        self._bound: weakref.ref[KVStore] | None = None  # weak, so that a scratch cache can be freed

    def forward(
        self, hidden_states: Tensor, layer_inputs: Tensor | None = None, *, position_embeddings: Rotation, **_: Any
    ) -> Tensor:
        """``layer_inputs`` are the per-layer embeddings of all layers, [1, N, layers * width]."""
        attention = current_attention.get()
        assert isinstance(attention, NativeAttention), attention
        self.bind(attention.store)
        rows = hidden_states[0].clone()
        cos, sin = _kernel_rotation(position_embeddings, self._rotary_dim, rows.dtype)
        if layer_inputs is not None:
            layer_inputs = layer_inputs.contiguous()
            self._bind_inputs(layer_inputs)
        workspace = rows.new_empty(len(rows), self._workspace_width)
        for start, end in self._runs():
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
            if self.recorder is not None:
                self.recorder.record(end - 1, rows)
        return rows[None]

    def _runs(self) -> Iterable[tuple[int, int]]:
        """Return the range of layers for each native call. One ends after every layer whose output is recorded."""
        if self.only_layers is not None:
            # A skipped layer gets an empty range, after which the recorder still receives its unchanged rows.
            return [(end - 1 if end - 1 in self.only_layers else end, end) for end in range(len(self.decoders) + 1)]
        ends = {layer + 1 for layer in self.recorder.layers} if self.recorder is not None else set()
        return pairwise([0, *sorted(ends | {len(self.decoders)})])

    def _bind_inputs(self, values: Tensor) -> None:
        width = self.decoders[0].layer_input.width
        assert values.shape[-1] == len(self.decoders) * width, values.shape  # the kernels check no bounds
        for index, decoder in enumerate(self.decoders):
            decoder.layer_input.values = values.data_ptr() + index * width * values.element_size()
            decoder.layer_input.row_stride = values.shape[-1]

    def bind(self, store: KVStore) -> None:
        if self._bound is not None and self._bound() is store:
            return
        for layer, decoder in zip(self._layers, self.decoders, strict=True):
            layer.bind(decoder, store)
        self._bound = weakref.ref(store)


def _kernel_rotation(rotation: Rotation, rotary_dim: int, dtype: torch.dtype) -> Rotation:
    """The kernels read whole tables in the rows' dtype, whichever a model's own rotary embedding returns."""
    cos, sin = with_both_halves(rotation, rotary_dim)
    return cos.to(dtype).contiguous(), sin.to(dtype).contiguous()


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
    widths = 5 if decoder.experts.router_norm.weight else 2 if decoder.experts.count else 1
    return int(widths * decoder.width + mixer + 3 * decoder.inner + decoder.layer_input.width)
