"""The building blocks of drafter networks. The decoder layer is Qwen3's, with query and key norms.

A layer delegates attention to an ``Attend`` callback, so that training and serving share all other arithmetic.
"""

import math
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn import functional

from paceline.drafters.hidden.base_config import BaseDrafterConfig, RopeScaling

Attend = Callable[[int, Tensor, Tensor, Tensor], Tensor]
"""(layer index, queries [N, heads, d], keys and values [N, kv heads, d]) -> [N, heads, d]. RoPE is already applied."""
CosSin = tuple[Tensor, Tensor]  # [N, 1, d] each


class DrafterRMSNorm(nn.Module):
    """RMSNorm, computed in float32."""

    def __init__(self, size: int, eps: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(size))
        self.eps = eps

    def forward(self, x: Tensor) -> Tensor:
        x_float = x.float()
        scale = torch.rsqrt(x_float.pow(2).mean(-1, keepdim=True) + self.eps)
        return self.weight * (x_float * scale).to(x.dtype)


def frequencies(head_dim: int, theta: float, device: torch.device) -> Tensor:
    """Return the RoPE frequencies in radians per position, [d / 2]."""
    inv_freq: Tensor = theta ** -(torch.arange(0, head_dim, 2, dtype=torch.float32, device=device) / head_dim)
    return inv_freq


def rope_cos_sin(
    positions: Tensor, head_dim: int, theta: float, dtype: torch.dtype, scaling: RopeScaling | None = None
) -> CosSin:
    """Compute the rotary embedding (Su et al., arXiv 2104.09864) for positions [N]."""
    inv_freq = frequencies(head_dim, theta, positions.device)
    if scaling is not None:  # scale low frequencies, keep high ones and interpolate in between
        turns = scaling.original_max_position_embeddings * inv_freq / (2 * math.pi)
        smooth = ((turns - scaling.low_freq_factor) / (scaling.high_freq_factor - scaling.low_freq_factor)).clamp(0, 1)
        inv_freq = (1 - smooth) * inv_freq / scaling.factor + smooth * inv_freq
    angles = positions.float()[:, None] * inv_freq[None, :]
    angles = torch.cat((angles, angles), dim=-1)[:, None, :]
    return angles.cos().to(dtype), angles.sin().to(dtype)


def apply_rope(x: Tensor, rope: CosSin) -> Tensor:
    cos, sin = rope
    first, second = x.chunk(2, dim=-1)
    return x * cos + torch.cat((-second, first), dim=-1) * sin


class DrafterAttention(nn.Module):
    def __init__(self, config: BaseDrafterConfig, input_size: int) -> None:
        super().__init__()
        self.heads = config.num_attention_heads
        self.kv_heads = config.num_key_value_heads
        self.head_dim = config.head_dim
        self.q_proj = nn.Linear(input_size, self.heads * self.head_dim, bias=False)
        self.k_proj = nn.Linear(input_size, self.kv_heads * self.head_dim, bias=False)
        self.v_proj = nn.Linear(input_size, self.kv_heads * self.head_dim, bias=False)
        self.o_proj = nn.Linear(self.heads * self.head_dim, config.hidden_size, bias=False)
        self.q_norm = DrafterRMSNorm(self.head_dim, config.rms_norm_eps)
        self.k_norm = DrafterRMSNorm(self.head_dim, config.rms_norm_eps)

    def queries(self, x: Tensor, rope: CosSin) -> Tensor:
        """[N, input_size] -> [N, heads, d]."""
        return apply_rope(self.q_norm(self.q_proj(x).unflatten(-1, (self.heads, self.head_dim))), rope)

    def keys_values(self, x: Tensor, rope: CosSin) -> tuple[Tensor, Tensor]:
        """[N, input_size] -> [N, kv heads, d] each."""
        keys = self.k_norm(self.k_proj(x).unflatten(-1, (self.kv_heads, self.head_dim)))
        return apply_rope(keys, rope), self.v_proj(x).unflatten(-1, (self.kv_heads, self.head_dim))


class DrafterMLP(nn.Module):
    def __init__(self, config: BaseDrafterConfig) -> None:
        super().__init__()
        self.gate_proj = nn.Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.up_proj = nn.Linear(config.hidden_size, config.intermediate_size, bias=False)
        self.down_proj = nn.Linear(config.intermediate_size, config.hidden_size, bias=False)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.down_proj(functional.silu(self.gate_proj(x)) * self.up_proj(x))
        return out


class DrafterLayer(nn.Module):
    def __init__(self, config: BaseDrafterConfig, index: int) -> None:
        super().__init__()
        self.index = index
        self.self_attn = DrafterAttention(config, config.hidden_size)
        self.mlp = DrafterMLP(config)
        self.input_layernorm = DrafterRMSNorm(config.hidden_size, config.rms_norm_eps)
        self.post_attention_layernorm = DrafterRMSNorm(config.hidden_size, config.rms_norm_eps)

    def forward(self, hidden: Tensor, rope: CosSin, attend: Attend) -> Tensor:
        normed = self.input_layernorm(hidden)
        queries = self.self_attn.queries(normed, rope)
        keys, values = self.self_attn.keys_values(normed, rope)
        hidden = hidden + self.self_attn.o_proj(attend(self.index, queries, keys, values).flatten(1))
        out: Tensor = hidden + self.mlp(self.post_attention_layernorm(hidden))
        return out
