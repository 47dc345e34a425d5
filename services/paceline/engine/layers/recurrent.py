"""Recurrent layers in place of transformers' own, which would mix the sessions of a step.

transformers also uses one formula for a single row and another for several. Here every row follows the recurrence in
float32, so results do not depend on how the tokens are divided into steps.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol, runtime_checkable

import torch
from torch import Tensor, nn
from torch.nn import functional

from paceline.common.types.errors import UnsupportedModel
from paceline.engine.kv_cache.shapes import RecurrentShape
from paceline.engine.layers.attention import current_attention
from paceline.engine.layers.linear import select_outputs

_L2_EPS = 1e-6
MODEL_TYPES = frozenset({"lfm2", "qwen3_5_moe_text", "qwen3_5_text", "qwen3_next"})


class DeltaWeights(NamedTuple):
    """What a Gated DeltaNet has besides its convolution, in float32."""

    decay_rates: Tensor  # [value_heads], negative
    decay_biases: Tensor  # [value_heads]
    norm: Tensor  # [value_dim]
    eps: float


@runtime_checkable
class RecurrenceBackend(Protocol):
    """The attention of a step that also has the states of its sessions."""

    def recur(self, layer: RecurrentLayer, inputs: Tensor) -> Tensor:
        """Map contiguous rows [N, shape.inputs] to [N, shape.outputs]. Padding rows of the result are zero."""


class RecurrentLayer(nn.Module):
    """Projects rows, passes them through the recurrence, and projects the result.

    Args:
        index: its number among the model's recurrent layers.
        in_projs: linear layers whose concatenated outputs are ``shape.inputs``.
        has_tiled_heads: ``out_proj`` expects the first value head of every key head, then the second, and so on.
    """

    def __init__(
        self,
        index: int,
        shape: RecurrentShape,
        *,
        in_projs: Sequence[nn.Module],
        convolution: nn.Conv1d,
        out_proj: nn.Module,
        delta: DeltaWeights | None = None,
        has_tiled_heads: bool = False,
    ) -> None:
        super().__init__()
        self.index = index
        self.shape = shape
        self.in_projs = nn.ModuleList(in_projs)
        self.out_proj: Any = out_proj
        self.taps = convolution.weight.detach()[:, 0].t().float().contiguous()  # [taps, channels], the oldest first
        bias = convolution.bias
        self.bias = self.taps.new_zeros(shape.channels) if bias is None else bias.detach().float()
        self.delta = delta
        self.has_tiled_heads = has_tiled_heads

    def forward(self, hidden_states: Tensor, **_: Any) -> Tensor:
        backend = current_attention.get()
        assert isinstance(backend, RecurrenceBackend), backend
        inputs = torch.cat([linear(hidden_states) for linear in self.in_projs], -1)
        out: Tensor = self.out_proj(backend.recur(self, inputs[0])[None])
        return out

    def advance(self, state: Tensor, inputs: Tensor) -> Tensor:
        """The recurrence in torch: update ``state`` [state_floats] in place with one row, and return its output.

        The operations have the same shapes for every row, which makes them batch-invariant.
        """
        shape = self.shape
        window = state[shape.matrix_floats :][: (shape.taps - 1) * shape.channels].view(-1, shape.channels)
        row = inputs.to(torch.float32, copy=True)
        if self.delta is None:
            input_gate, output_gate, channels = row.chunk(3)
            return (output_gate * self._convolve(window, input_gate * channels)).to(inputs.dtype)
        matrices = state[: shape.outputs * shape.key_dim].view(shape.value_heads, shape.key_dim, shape.value_dim)
        convolved = functional.silu(self._convolve(window, row[: shape.channels]))
        heads = self._delta_rule(self.delta, matrices, convolved, row[shape.channels :])
        if self.has_tiled_heads:
            heads = heads.view(shape.key_heads, -1, shape.value_dim).transpose(0, 1)
        return heads.flatten().to(inputs.dtype)

    def _convolve(self, window: Tensor, channels: Tensor) -> Tensor:
        inputs = torch.cat([window, channels[None]])
        window.copy_(inputs[1:])
        return (inputs * self.taps).sum(0) + self.bias

    def _delta_rule(self, weights: DeltaWeights, matrices: Tensor, convolved: Tensor, others: Tensor) -> Tensor:
        shape = self.shape
        heads, keys = shape.value_heads, shape.key_heads * shape.key_dim
        query, key = (
            _unit_length(part.view(-1, shape.key_dim)).repeat_interleave(heads // shape.key_heads, 0)[..., None]
            for part in (convolved[:keys], convolved[keys : 2 * keys])
        )
        value = convolved[2 * keys :].view(heads, -1)
        strength, decay, gate = others[:heads], others[heads : 2 * heads], others[2 * heads :].view(heads, -1)
        matrices *= (weights.decay_rates * functional.softplus(decay + weights.decay_biases)).exp()[:, None, None]
        correction = (value - (matrices * key).sum(1)) * strength.sigmoid()[:, None]
        matrices += key * correction[:, None]
        out: Tensor = (matrices * query).sum(1) * shape.key_dim**-0.5
        normed = out * torch.rsqrt(out.square().mean(-1, keepdim=True) + weights.eps)
        return weights.norm * normed * functional.silu(gate)


def _unit_length(heads: Tensor) -> Tensor:
    return heads * torch.rsqrt(heads.square().sum(-1, keepdim=True) + _L2_EPS)


def tile_value_heads(module: Any) -> None:
    """Make transformers' Gated DeltaNet pass its heads to ``out_proj`` as ``has_tiled_heads`` describes."""
    grouped = (-1, module.num_k_heads, module.num_v_heads // module.num_k_heads, module.head_v_dim)
    module.norm.register_forward_hook(lambda _norm, _args, out: out.view(grouped).transpose(1, 2).reshape(out.shape))
    module.has_tiled_heads = True


def replace_recurrent_layers(model: nn.Module) -> None:
    """Replace the modules of transformers that are known here, without copying their matrices."""
    found = [(path, module) for path, module in model.named_modules() if type(module).__name__ in _CONVERTERS]
    for index, (path, module) in enumerate(found):
        model.set_submodule(path, _CONVERTERS[type(module).__name__](index, module))


def _gated_convolution(index: int, module: Any) -> RecurrentLayer:
    shape = RecurrentShape(module.conv.in_channels, module.conv_kernel_size)
    return RecurrentLayer(index, shape, in_projs=[module.in_proj], convolution=module.conv, out_proj=module.out_proj)


def _delta_net(index: int, module: Any, in_projs: Sequence[nn.Module]) -> RecurrentLayer:
    if module.activation != "silu":
        raise UnsupportedModel(f"a Gated DeltaNet with the activation {module.activation}")
    shape = RecurrentShape(
        module.conv_dim,
        module.conv_kernel_size,
        module.num_k_heads,
        module.num_v_heads,
        module.head_k_dim,
        module.head_v_dim,
    )
    rates = -module.A_log.detach().double().exp().float()  # through float64, to round alike on all processors
    biases, norm = (weight.detach().float() for weight in (module.dt_bias, module.norm.weight))
    return RecurrentLayer(
        index,
        shape,
        in_projs=in_projs,
        convolution=module.conv1d,
        out_proj=module.out_proj,
        delta=DeltaWeights(rates, biases, norm, module.norm.variance_epsilon),
        has_tiled_heads=getattr(module, "has_tiled_heads", False),
    )


def _qwen3_5(index: int, module: Any) -> RecurrentLayer:
    return _delta_net(index, module, [module.in_proj_qkv, module.in_proj_b, module.in_proj_a, module.in_proj_z])


def _qwen3_next(index: int, module: Any) -> RecurrentLayer:
    """Its projections are ordered by key head first."""

    def separate(linear: nn.Linear, widths: list[int]) -> list[nn.Linear]:
        by_head = torch.arange(linear.out_features, device="cpu").view(module.num_k_heads, -1)
        return [select_outputs(linear, part.flatten()) for part in torch.split(by_head, widths, 1)]

    group = module.num_v_heads // module.num_k_heads
    *channels, gate = separate(module.in_proj_qkvz, 2 * [module.head_k_dim] + 2 * [group * module.head_v_dim])
    return _delta_net(index, module, [*channels, *separate(module.in_proj_ba, [group, group]), gate])


# By the names of their classes in transformers.
_CONVERTERS: dict[str, Callable[[int, Any], RecurrentLayer]] = {
    "Lfm2ShortConv": _gated_convolution,
    "Qwen3NextGatedDeltaNet": _qwen3_next,
    "Qwen3_5GatedDeltaNet": _qwen3_5,
    "Qwen3_5MoeGatedDeltaNet": _qwen3_5,
}
