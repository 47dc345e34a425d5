"""The parts of a fused layer, and its formula in torch. ``layer_parts`` finds them in a model.

That is Llama's layer, with these options:

- biases, a sliding window, merged projections and a partial rotary embedding (Phi-3 and Phi-4), or none (SmolLM3);
- an RMSNorm of each query and key head (Qwen3), and a gate on each head's output (Qwen3.5);
- norms that scale by 1 + weight, norms of the attention and MLP outputs, and tanh GELU (Gemma 3);
- no norms of the inputs, and an RMSNorm across all query heads and all key heads (OLMo 2 and 3);
- a recurrent layer in place of attention (Qwen3.5, LFM2);
- experts with a softmax router in place of the MLP, or beside it (Mixtral, Qwen's mixtures, Gemma 4);
- attention sinks (gpt-oss);
- a norm of the values, shared keys and values, a per-layer embedding and a scale of the output (Gemma 4).
"""

from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor

from paceline.engine.backends.cpu.native import KvSource, NormKind
from paceline.engine.kv_cache.shapes import LayerShape
from paceline.engine.layers.activations import Activation
from paceline.engine.layers.attention import attention_function
from paceline.engine.layers.recurrent import RecurrentLayer
from paceline.engine.models.llama import apply_rope, rms_norm
from paceline.engine.probe import LayerTrace

Rotation = tuple[Tensor, Tensor]  # cosines and sines

_ROUNDED_ONCE = ("GptOssRMSNorm", "Gemma4RMSNorm", "Gemma4UnifiedRMSNorm", "Olmo2RMSNorm", "Olmo3RMSNorm")


@dataclass(frozen=True, slots=True)
class AttentionParts:
    module: Any
    shape: LayerShape
    rotary_dim: int  # the leading dimensions of each head that are rotated
    head_norms: list[Any]  # of queries, keys and values, as far as it has them
    in_projs: list[Any]  # linear layers whose concatenated outputs are the queries, and any keys and values
    out_proj: Any
    has_gate: bool  # each query is followed by the gate of its head's output
    kv_source: KvSource
    sinks: Tensor | None
    projection_norms: list[Any]  # across all query heads and across all key heads, or none

    @property
    def heads(self) -> int:
        return int(self.out_proj.in_features) // self.shape.key_dim

    def compute(self, rows: Tensor, traced: LayerTrace, **options: Any) -> Tensor:
        dim, keys = self.shape.key_dim, self.shape.kv_heads * self.shape.key_dim
        projected = _project(self.in_projs, rows, [(1 + self.has_gate) * self.heads * dim, keys, keys])
        projected[: len(self.projection_norms)] = list(map(_rms_norm, self.projection_norms, projected))
        query, *kv = projected
        query, *gates = torch.split(torch.unflatten(query, -1, (self.heads, -1)), dim, -1)
        if self.kv_source is KvSource.KEYS_AS_VALUES:
            kv *= 2
        heads = [query, *(torch.unflatten(part, -1, (-1, dim)) for part in kv)]
        heads[: len(self.head_norms)] = list(map(_rms_norm, self.head_norms, heads))
        heads = [part.transpose(1, 2) for part in heads]
        heads[:2] = [self._rotate(part, traced.position_embeddings) for part in heads[:2]]
        if self.kv_source is KvSource.EARLIER_LAYER:
            heads += traced.shared_kv or ()
        query, key, value = heads
        attended, _ = attention_function(self.module, query, key, value, None, s_aux=self.sinks, **options)
        attended = attended.reshape(*rows.shape[:-1], -1).contiguous()
        if self.has_gate:
            attended = attended * torch.sigmoid(gates[0].reshape(attended.shape))
        out: Tensor = self.out_proj(attended)
        return out

    def _rotate(self, heads: Tensor, rotation: Rotation) -> Tensor:
        if not self.rotary_dim:
            return heads
        cos, sin = with_both_halves(rotation, self.rotary_dim)
        rotated = apply_rope(heads[..., : self.rotary_dim], cos.unsqueeze(1), sin.unsqueeze(1))
        rotated = rotated.to(heads.dtype)  # OLMo's cosines and sines are float32
        return torch.cat((rotated, heads[..., self.rotary_dim :]), dim=-1)


@dataclass(frozen=True, slots=True)
class MlpParts:
    gate_up: list[Any]  # linear layers whose outputs are concatenated
    down: Any
    activation: Activation

    def __call__(self, rows: Tensor) -> Tensor:
        gate, up = _project(self.gate_up, rows, [self.down.in_features] * 2)
        out: Tensor = self.down(self.activation.apply(gate, up))
        return out


@dataclass(frozen=True, slots=True)
class MixtureParts:
    router: Any
    experts: Any
    block: Any = None  # a module in SOFTMAX_MIXTURES, which has both and any shared expert
    norms: list[Any] = field(default_factory=list)  # without one: of the experts' input, the MLP's output and theirs

    def compute(self, rows: Tensor, normed: Tensor, mlp: MlpParts | None) -> Tensor:
        if self.block is not None:
            out = self.block(normed)
            return out if isinstance(out, Tensor) else out[0]  # gpt-oss adds the router's scores
        assert mlp is not None
        _, weights, selected = self.router(rows[0])
        mixed = self.experts(_rms_norm(self.norms[0], rows[0]), selected, weights)
        return _rms_norm(self.norms[1], mlp(normed)) + _rms_norm(self.norms[2], mixed[None])


@dataclass(frozen=True, slots=True)
class LayerParts:
    mixer: AttentionParts | RecurrentLayer  # what combines positions
    mlp: MlpParts | None  # beside a mixture, its shared expert
    mixture: MixtureParts | None
    norms: list[Any]  # before the mixer and before the MLP, or none
    output_norms: list[Any]  # after them, or none
    layer_input: list[Any]  # the gate, the projection and the norm of a per-layer embedding, or none
    output_scale: Tensor | None

    @property
    def needs_native_linears(self) -> bool:
        """Experts and Gemma 4's additions run only in the C++ layer loop, which cannot call torch's linear layers."""
        return self.mixture is not None or self.output_scale is not None

    def compute(self, traced: LayerTrace, **options: Any) -> Tensor:
        """Apply the formula to a layer's traced inputs. ``options`` are passed to attention."""
        rows, mixer, mlp = traced.inputs, self.mixer, self.mlp
        normed = self._norm_input(0, rows)
        mixed = mixer.compute(normed, traced, **options) if isinstance(mixer, AttentionParts) else mixer(normed)
        rows = rows + self._norm_output(0, mixed)
        normed = self._norm_input(1, rows)
        if self.mixture is not None:
            rows = rows + self._norm_output(1, self.mixture.compute(rows, normed, mlp))
        elif mlp is not None:
            rows = rows + self._norm_output(1, mlp(normed))
        if mlp is not None and traced.layer_input is not None:
            gate, projection, norm = self.layer_input
            rows = rows + _rms_norm(norm, projection(mlp.activation.apply(gate(rows), traced.layer_input)))
        return rows if self.output_scale is None else rows * self.output_scale

    def _norm_input(self, index: int, rows: Tensor) -> Tensor:
        return _rms_norm(self.norms[index], rows) if self.norms else rows

    def _norm_output(self, index: int, rows: Tensor) -> Tensor:
        return _rms_norm(self.output_norms[index], rows) if self.output_norms else rows


def with_both_halves(rotation: Rotation, rotary_dim: int) -> Rotation:
    """gpt-oss passes only the first of the two equal halves of its cosines and sines, [1, N, rotary_dim / 2]."""
    cos, sin = rotation
    is_half = cos.dim() == 3 and 2 * cos.shape[-1] == rotary_dim
    return (cos.repeat(1, 1, 2), sin.repeat(1, 1, 2)) if is_half else rotation


def norm_kind(norm: Any) -> NormKind:
    """Norms that scale by 1 + weight name their epsilon differently from Llama's."""
    if type(norm).__name__ in _ROUNDED_ONCE:
        return NormKind.ROUNDED_ONCE
    return NormKind.ROUNDED_TWICE if hasattr(norm, "variance_epsilon") else NormKind.UNIT_OFFSET


def norm_eps(norm: Any) -> float:
    return float(norm.variance_epsilon if hasattr(norm, "variance_epsilon") else norm.eps)


def _rms_norm(norm: Any, rows: Tensor) -> Tensor:
    kind = norm_kind(norm)
    if kind is NormKind.ROUNDED_TWICE:
        return rms_norm(norm, rows)
    wide = rows.float()
    out: Tensor = wide * torch.rsqrt(wide.pow(2).mean(-1, keepdim=True) + norm_eps(norm))
    if hasattr(norm, "weight"):
        out = out * (1 + norm.weight.float() if kind is NormKind.UNIT_OFFSET else norm.weight.float())
    return out.to(rows.dtype)


def _project(linears: list[Any], rows: Tensor, widths: list[int]) -> list[Tensor]:
    """One linear layer may hold all parts, of these widths."""
    outputs = [linear(rows) for linear in linears]
    return list(outputs[0].split(widths, dim=-1)) if outputs[0].shape[-1] == sum(widths) else outputs
