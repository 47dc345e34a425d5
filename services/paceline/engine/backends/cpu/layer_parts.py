"""Finds the modules of a decoder layer that the fused layer can run, and the formula that they must follow.

That is Llama's layer, with these options: biases, a sliding window, merged projections and a partial rotary embedding
(Phi-3 and Phi-4), no rotary embedding (SmolLM3), an RMSNorm of each query and key head (Qwen3), and norms that scale by
1 + weight, norms of the attention and MLP outputs, and tanh GELU (Gemma 3).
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
from paceline.engine.layers.linear import is_silu
from paceline.engine.models.llama import apply_rope, rms_norm

_ACTIVATIONS: dict[Activation, Callable[[Tensor], Tensor]] = {
    Activation.SILU: nn.functional.silu,
    Activation.GELU_TANH: partial(nn.functional.gelu, approximate="tanh"),
}


@dataclass(frozen=True, slots=True)
class LayerParts:
    attention: Any
    shape: LayerShape
    rotary_dim: int  # the leading dimensions of each head that are rotated
    norms: list[Any]  # before attention and before the MLP
    output_norms: list[Any]  # after them, or none
    head_norms: list[Any]  # of queries and of keys, or none
    qkv: list[Any]  # linear layers whose outputs are concatenated, like ``gate_up``
    output: Any
    gate_up: list[Any]
    down: Any
    activation: Activation

    @property
    def heads(self) -> int:
        return int(self.output.in_features) // self.shape.key_dim

    def compute(self, rows: Tensor, position_embeddings: tuple[Tensor, Tensor], **options: Any) -> Tensor:
        """Apply the fused layer's formula to rows [1, N, H] in torch. ``options`` are passed to attention."""
        dim, kv_heads = self.shape.key_dim, self.shape.kv_heads
        projected = _project(
            self.qkv, _rms_norm(self.norms[0], rows), [self.heads * dim, kv_heads * dim, kv_heads * dim]
        )
        query, key, value = (torch.unflatten(part, -1, (-1, dim)) for part in projected)
        if self.head_norms:
            query, key = map(_rms_norm, self.head_norms, (query, key))
        query, key = (self._rotate(part.transpose(1, 2), *position_embeddings) for part in (query, key))
        attended, _ = attention_function(self.attention, query, key, value.transpose(1, 2), None, **options)
        rows = rows + self._norm_output(0, self.output(attended.reshape(*rows.shape[:-1], -1).contiguous()))
        gate, up = _project(self.gate_up, _rms_norm(self.norms[1], rows), [self.down.in_features] * 2)
        return rows + self._norm_output(1, self.down(_ACTIVATIONS[self.activation](gate) * up))

    def _norm_output(self, index: int, rows: Tensor) -> Tensor:
        return _rms_norm(self.output_norms[index], rows) if self.output_norms else rows

    def _rotate(self, heads: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        if not self.rotary_dim:
            return heads
        rotated = apply_rope(heads[..., : self.rotary_dim], cos.unsqueeze(1), sin.unsqueeze(1))
        return torch.cat((rotated, heads[..., self.rotary_dim :]), dim=-1)


def find_parts(layer: Any, shape: LayerShape) -> LayerParts | None:
    """Return None if the layer has other modules or sizes. Only a run can show that it follows the formula."""
    attention, mlp = getattr(layer, "self_attn", None), getattr(layer, "mlp", None)
    output_norms = _children(layer, "post_attention_layernorm", "post_feedforward_layernorm")
    mlp_norm = "pre_feedforward_layernorm" if output_norms else "post_attention_layernorm"
    norms = _children(layer, "input_layernorm", mlp_norm)
    head_norms = _children(attention, "q_norm", "k_norm")
    qkv = _children(attention, "q_proj", "k_proj", "v_proj") or _children(attention, "qkv_proj")
    gate_up = _children(mlp, "gate_proj", "up_proj") or _children(mlp, "gate_up_proj")
    output, down = _children(attention, "o_proj"), _children(mlp, "down_proj")
    activation = _children(mlp, "act_fn") or _children(mlp, "activation_fn")
    if not all((norms, qkv, output, gate_up, down, activation)) or shape.key_dim != shape.value_dim:
        return None
    linears = [*qkv, *output, *gate_up, *down]
    known = {layer, attention, mlp, *norms, *output_norms, *head_norms, *linears, *activation}
    fits = (
        all(module in known or type(module) is nn.Dropout for module in layer.modules())
        and all(type(linear) is nn.Linear for linear in linears)
        and all(_is_rms_norm(norm, qkv[0].in_features) for norm in norms + output_norms)
        and all(_is_rms_norm(norm, shape.key_dim) for norm in head_norms)
        and sum(linear.out_features for linear in qkv) == output[0].in_features + 2 * shape.kv_heads * shape.key_dim
        and sum(linear.out_features for linear in gate_up) == 2 * down[0].in_features
    )
    kind = _activation_kind(activation[0])
    if not fits or kind is None:
        return None
    return LayerParts(
        attention,
        shape,
        _rotary_dim(attention, shape),
        norms,
        output_norms,
        head_norms,
        qkv,
        output[0],
        gate_up,
        down[0],
        kind,
    )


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


def _children(module: Any, *names: str) -> list[Any]:
    """Return the named submodules, or none if one is missing."""
    children = [getattr(module, name, None) for name in names]
    return children if all(isinstance(child, nn.Module) for child in children) else []


def _is_rms_norm(module: nn.Module, width: int) -> bool:
    shapes = {name: tuple(weight.shape) for name, weight in module.named_parameters()}
    eps = getattr(module, "variance_epsilon", getattr(module, "eps", None))
    return shapes == {"weight": (width,)} and eps is not None


def _project(linears: list[Any], rows: Tensor, widths: list[int]) -> list[Tensor]:
    return [linear(rows) for linear in linears] if len(linears) > 1 else list(linears[0](rows).split(widths, dim=-1))
