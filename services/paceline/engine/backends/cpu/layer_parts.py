"""Finds the modules of a decoder layer that the fused layer can run, and the formula that they must follow.

That is Llama's layer, with these options:

- biases, a sliding window, merged projections and a partial rotary embedding (Phi-3 and Phi-4), or none (SmolLM3);
- an RMSNorm of each query and key head (Qwen3), and a gate on each head's output (Qwen3.5);
- norms that scale by 1 + weight, norms of the attention and MLP outputs, and tanh GELU (Gemma 3);
- a recurrent layer in place of attention (Qwen3.5, LFM2);
- experts with a softmax router in place of the MLP, or beside it (Mixtral, Qwen's mixtures).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from paceline.engine.backends.cpu.native import Activation
from paceline.engine.kv_cache.store import LayerShape
from paceline.engine.layers.attention import attention_function
from paceline.engine.layers.experts import SOFTMAX_MIXTURES
from paceline.engine.layers.linear import is_silu
from paceline.engine.layers.recurrent import RecurrentLayer
from paceline.engine.models.llama import apply_rope, rms_norm

Rotation = tuple[Tensor, Tensor]  # cosines and sines

_ACTIVATIONS: dict[Activation, Callable[[Tensor], Tensor]] = {
    Activation.SILU: nn.functional.silu,
    Activation.GELU_TANH: partial(nn.functional.gelu, approximate="tanh"),
}


@dataclass(frozen=True, slots=True)
class AttentionParts:
    module: Any
    shape: LayerShape
    rotary_dim: int  # the leading dimensions of each head that are rotated
    head_norms: list[Any]  # of queries and of keys, or none
    in_projs: list[Any]  # linear layers whose concatenated outputs are the queries, keys and values
    out_proj: Any
    has_gate: bool  # each query is followed by the gate of its head's output

    @property
    def heads(self) -> int:
        return int(self.out_proj.in_features) // self.shape.key_dim

    def compute(self, rows: Tensor, rotation: Rotation, **options: Any) -> Tensor:
        dim, keys = self.shape.key_dim, self.shape.kv_heads * self.shape.key_dim
        query, key, value = _project(self.in_projs, rows, [(1 + self.has_gate) * self.heads * dim, keys, keys])
        query, *gates = torch.split(torch.unflatten(query, -1, (self.heads, -1)), dim, -1)
        key, value = (torch.unflatten(part, -1, (-1, dim)) for part in (key, value))
        if self.head_norms:
            query, key = map(_rms_norm, self.head_norms, (query, key))
        query, key = (self._rotate(part.transpose(1, 2), *rotation) for part in (query, key))
        attended, _ = attention_function(self.module, query, key, value.transpose(1, 2), None, **options)
        attended = attended.reshape(*rows.shape[:-1], -1).contiguous()
        if self.has_gate:
            attended = attended * torch.sigmoid(gates[0].reshape(attended.shape))
        out: Tensor = self.out_proj(attended)
        return out

    def _rotate(self, heads: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        if not self.rotary_dim:
            return heads
        rotated = apply_rope(heads[..., : self.rotary_dim], cos.unsqueeze(1), sin.unsqueeze(1))
        return torch.cat((rotated, heads[..., self.rotary_dim :]), dim=-1)


@dataclass(frozen=True, slots=True)
class MlpParts:
    gate_up: list[Any]  # linear layers whose outputs are concatenated
    down: Any
    activation: Activation

    def __call__(self, rows: Tensor) -> Tensor:
        gate, up = _project(self.gate_up, rows, [self.down.in_features] * 2)
        out: Tensor = self.down(_ACTIVATIONS[self.activation](gate) * up)
        return out


@dataclass(frozen=True, slots=True)
class LayerParts:
    mixer: AttentionParts | RecurrentLayer  # what combines positions
    mlp: MlpParts | None  # beside a mixture, its shared expert
    mixture: Any  # a module in SOFTMAX_MIXTURES, or None
    norms: list[Any]  # before the mixer and before the MLP
    output_norms: list[Any]  # after them, or none

    def compute(self, rows: Tensor, rotation: Rotation, **options: Any) -> Tensor:
        """Apply the fused layer's formula to rows [1, N, H] in torch. ``options`` are passed to attention."""
        normed, mixer = _rms_norm(self.norms[0], rows), self.mixer
        mixed = mixer.compute(normed, rotation, **options) if isinstance(mixer, AttentionParts) else mixer(normed)
        rows = rows + self._norm_output(0, mixed)
        feed_forward = self.mlp if self.mixture is None else self.mixture
        assert feed_forward is not None
        return rows + self._norm_output(1, feed_forward(_rms_norm(self.norms[1], rows)))

    def _norm_output(self, index: int, rows: Tensor) -> Tensor:
        return _rms_norm(self.output_norms[index], rows) if self.output_norms else rows


def find_parts(layer: Any, shape: LayerShape) -> LayerParts | None:
    """Return None if the layer has other modules or sizes. Only a run can show that it follows the formula."""
    output_norms = _children(layer, "post_attention_layernorm post_feedforward_layernorm")
    mlp_norm = "pre_feedforward_layernorm" if output_norms else "post_attention_layernorm"
    norms = _children(layer, f"input_layernorm {mlp_norm}", "operator_norm ffn_norm")
    mixers, mlps = _children(layer, "self_attn", "linear_attn", "conv"), _children(layer, "mlp", "feed_forward")
    if not (norms and mixers and mlps) or not _has_only(layer, [*norms, *output_norms, *mixers, *mlps]):
        return None
    mixer = mixers[0] if isinstance(mixers[0], RecurrentLayer) else _find_attention(mixers[0], shape)
    mixture = mlps[0] if type(mlps[0]).__name__ in SOFTMAX_MIXTURES else None
    dense = mlps if mixture is None else _children(mixture, "shared_expert")
    mlp = _find_mlp(dense[0]) if dense else None
    if mixer is None or (dense and mlp is None) or (mixture is not None and output_norms):
        return None
    if not all(_is_rms_norm(norm, mixer.out_proj.out_features) for norm in norms + output_norms):
        return None
    return LayerParts(mixer, mlp, mixture, norms, output_norms)


def _find_attention(module: Any, shape: LayerShape) -> AttentionParts | None:
    head_norms = _children(module, "q_norm k_norm", "q_layernorm k_layernorm")
    qkv, output = _children(module, "q_proj k_proj v_proj", "qkv_proj"), _children(module, "o_proj", "out_proj")
    if not (qkv and output) or not _are_linear(qkv + output) or not _has_only(module, [*head_norms, *qkv, *output]):
        return None
    queries = sum(linear.out_features for linear in qkv) - 2 * shape.kv_heads * shape.key_dim
    has_gate = queries == 2 * output[0].in_features
    fits = shape.key_dim == shape.value_dim and (has_gate or queries == output[0].in_features)
    if not fits or not all(_is_rms_norm(norm, shape.key_dim) for norm in head_norms):
        return None
    return AttentionParts(module, shape, _rotary_dim(module, shape), head_norms, qkv, output[0], has_gate)


def _find_mlp(module: Any) -> MlpParts | None:
    linears = _children(module, "gate_proj up_proj down_proj", "gate_up_proj down_proj", "w1 w3 w2")
    activations = _children(module, "act_fn", "activation_fn")
    if not linears or not _are_linear(linears) or not _has_only(module, [*linears, *activations]):
        return None
    *gate_up, down = linears
    kind = _activation_kind(activations[0]) if activations else Activation.SILU  # LFM2 calls the function
    if kind is None or sum(linear.out_features for linear in gate_up) != 2 * down.in_features:
        return None
    return MlpParts(gate_up, down, kind)


def has_unit_offset(norm: Any) -> bool:
    """Whether an RMSNorm looks like Gemma's, which names its epsilon differently from Llama's."""
    return not hasattr(norm, "variance_epsilon")


def norm_eps(norm: Any) -> float:
    return float(norm.eps if has_unit_offset(norm) else norm.variance_epsilon)


def _rms_norm(norm: Any, rows: Tensor) -> Tensor:
    if not has_unit_offset(norm):
        return rms_norm(norm, rows)
    wide = rows.float()
    out: Tensor = wide * torch.rsqrt(wide.pow(2).mean(-1, keepdim=True) + norm.eps) * (1 + norm.weight.float())
    return out.to(rows.dtype)


def _activation_kind(module: nn.Module) -> Activation | None:
    if is_silu(module):
        return Activation.SILU
    return Activation.GELU_TANH if type(module).__name__ == "GELUTanh" else None


def _rotary_dim(attention: Any, shape: LayerShape) -> int:
    rope = getattr(getattr(attention, "config", None), "rope_parameters", None) or {}
    return int(shape.key_dim * (rope.get("partial_rotary_factor") or 1)) if getattr(attention, "use_rope", True) else 0


def _children(module: Any, *alternatives: str) -> list[Any]:
    """Return the submodules of the first alternative that the module has in full. Spaces separate its names."""
    for names in alternatives:
        children = [getattr(module, name, None) for name in names.split()]
        if all(isinstance(child, nn.Module) for child in children):
            return children
    return []


def _has_only(module: nn.Module, known: list[Any]) -> bool:
    return all(child in known or type(child) is nn.Dropout for child in module.children())


def _are_linear(modules: list[Any]) -> bool:
    return all(type(module) is nn.Linear for module in modules)


def _is_rms_norm(module: nn.Module, width: int) -> bool:
    shapes = {name: tuple(weight.shape) for name, weight in module.named_parameters()}
    eps = getattr(module, "variance_epsilon", getattr(module, "eps", None))
    return shapes == {"weight": (width,)} and eps is not None


def _project(linears: list[Any], rows: Tensor, widths: list[int]) -> list[Tensor]:
    return [linear(rows) for linear in linears] if len(linears) > 1 else list(linears[0](rows).split(widths, dim=-1))
