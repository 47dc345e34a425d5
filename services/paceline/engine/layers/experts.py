"""Mixtures of experts whose routing and output do not depend on the batch.

transformers stores a layer's experts in 3-D tensors. Here each expert has its own linear layers, so that it is packed
and quantised like any other, and read only when a token is routed to it. Outside fused layers, routers remain
transformers' own.
"""

from collections.abc import Callable, Sequence
from itertools import starmap, zip_longest
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from paceline.common.types.errors import UnsupportedModel
from paceline.engine.layers.activations import SWISH_FACTOR, SWISH_LIMIT, Activation, activation_of
from paceline.engine.layers.linear import Linears, merge_linears

# By the names of their classes in transformers. Other families differ in biases, activations or tensor layout.
_SOFTMAX_FAMILIES = ("Mixtral", "Qwen3Moe", "Qwen3Next", "Qwen3_5Moe")
_GPT_OSS = "GptOssExperts"
EXPERTS = frozenset(
    f"{family}Experts" for family in (*_SOFTMAX_FAMILIES, "DeepseekV2", "DeepseekV3", "GptOss", "Gemma4Text")
)
ROUTERS = frozenset({
    *(f"{family}TopKRouter" for family in (*_SOFTMAX_FAMILIES, "GptOss")),
    "DeepseekV2TopkRouter", "DeepseekV3TopkRouter", "Gemma4TextRouter",
})  # fmt: skip
# The kernels can route these.
SOFTMAX_MIXTURES = frozenset({*(f"{family}SparseMoeBlock" for family in _SOFTMAX_FAMILIES), "GptOssMLP"})
Gate = Callable[[Tensor, Activation], Tensor]  # ``KernelBackend.gate``
_ROUTER_TILE = 16  # rows; with an even number of experts, their scores fill whole iterations of torch's vector loops


class Expert(nn.Module):
    """Takes the weights, and any biases, of the gate, up and down projections."""

    def __init__(self, activation: Activation, weights: Sequence[Tensor], biases: Sequence[Tensor] = ()) -> None:
        super().__init__()
        self.activation = activation
        self.gate_proj, self.up_proj, self.down_proj = starmap(_linear, zip_longest(weights, biases))

    def forward(self, rows: Tensor) -> Tensor:
        out: Tensor = self.down_proj(self.activation.apply(self.gate_proj(rows), self.up_proj(rows)))
        return out


class Experts(nn.ModuleList):
    """Has the interface of the modules in ``EXPERTS``."""

    def forward(self, rows: Tensor, selected: Tensor, weights: Tensor) -> Tensor:
        """Mix the outputs for ``rows`` [N, H] of the ``selected`` experts [N, k], in ascending order of expert."""
        experts, order = selected.flatten().sort(stable=True)
        active, counts = (values.tolist() for values in torch.unique_consecutive(experts, return_counts=True))
        tokens = torch.split(order // selected.shape[1], counts)
        factors = torch.split(weights.flatten()[order, None], counts)
        out = torch.zeros_like(rows)
        for expert, own_tokens, own_factors in zip(active, tokens, factors, strict=True):
            out.index_add_(0, own_tokens, (self[expert](rows.index_select(0, own_tokens)) * own_factors).to(out.dtype))
        return out


class _PackedExpert(nn.Module):
    """An expert on the layers of a backend that has no kernel for them."""

    def __init__(self, expert: Expert, name: str, linears: Linears, gate: Gate) -> None:
        super().__init__()
        self._gate_up = merge_linears(linears.make_layer, f"{name}.gate_up", expert.gate_proj, expert.up_proj)
        self._down = merge_linears(linears.make_layer, f"{name}.down", expert.down_proj)
        self._gate = gate
        self._activation = expert.activation
        self._row_tile = linears.row_tile

    def forward(self, rows: Tensor) -> Tensor:
        if self._row_tile == 1:
            return self._compute(rows)
        return torch.cat([self._compute(tile) for tile in _tiles(rows, self._row_tile)])[: len(rows)]

    def _compute(self, rows: Tensor) -> Tensor:
        out: Tensor = self._down(self._gate(self._gate_up(rows), self._activation))
        return out


class _TiledRouter(nn.Module):
    """Runs a router on a fixed number of rows at a time, since torch's kernels depend on the shape."""

    def __init__(self, router: Any) -> None:
        super().__init__()
        self.router = router
        self._tile = _ROUTER_TILE * (1 + getattr(router, "proj", router).weight.shape[0] % 2)

    def forward(self, states: Tensor) -> tuple[Tensor, ...]:
        rows = states.reshape(-1, states.shape[-1])
        results = [self.router(tile) for tile in _tiles(rows, self._tile)]
        return tuple(torch.cat(parts)[: len(rows)] for parts in zip(*results, strict=True))


class _BroadcastGate(nn.Module):
    """Repeats the one output of a shared expert's gate, because torch's sigmoid of a column depends on its length."""

    def __init__(self, gate: nn.Module) -> None:
        super().__init__()
        self.gate = gate

    def forward(self, rows: Tensor) -> Tensor:
        logits: Tensor = self.gate(rows)
        return logits.expand_as(rows).contiguous()


def fused_experts(model: nn.Module) -> dict[str, Any]:
    """Return transformers' expert modules by path. Raises Unsupported for an unknown activation."""
    found: dict[str, Any] = {path: child for path, child in model.named_modules() if type(child).__name__ in EXPERTS}
    for module in found.values():
        _activation(module)
    return found


def _activation(module: Any) -> Activation:
    if type(module).__name__ == _GPT_OSS:
        if (module.alpha, module.limit) != (SWISH_FACTOR, SWISH_LIMIT):
            raise UnsupportedModel(f"experts with the SwiGLU factor {module.alpha} and limit {module.limit}")
        return Activation.CLAMPED_SWISH
    if (activation := activation_of(module.act_fn)) is None:
        raise UnsupportedModel(f"experts with the activation {type(module.act_fn).__name__}")
    return activation


def _split(module: Any) -> Experts:
    activation, stacked = _activation(module), (module.gate_up_proj.detach(), module.down_proj.detach())
    if type(module).__name__ != _GPT_OSS:
        return Experts(Expert(activation, (*both.chunk(2), down)) for both, down in zip(*stacked, strict=True))
    # Its matrices are transposed, and gates alternate with ups.
    biases = module.gate_up_proj_bias.detach(), module.down_proj_bias.detach()
    return Experts(
        Expert(activation, (both.t()[::2], both.t()[1::2], down.t()), (bias[::2], bias[1::2], down_bias))
        for both, down, bias, down_bias in zip(*stacked, *biases, strict=True)
    )


def expert_shapes(path: str, module: Any) -> dict[str, tuple[int, ...]]:
    """Return the tensors that ``split_experts`` makes of one of those modules, by name."""
    return {name: tuple(tensor.shape) for name, tensor in _split(module).named_parameters(path)}


def split_experts(model: nn.Module) -> None:
    """Replace transformers' expert modules by ``Experts``, without copying weights."""
    for path, module in fused_experts(model).items():
        model.set_submodule(path, _split(module))


def pack_experts(model: nn.Module, linears: Linears, gate: Gate) -> None:
    """Make the experts and routers of a model batch-invariant, after ``split_experts``."""
    for path in [path for path, module in model.named_modules() if isinstance(module, Experts)]:
        experts: Any = model.get_submodule(path)
        if linears.make_experts is not None:
            model.set_submodule(path, linears.make_experts(experts, path, linears.make_layer))
        else:
            for index, expert in enumerate(list(experts)):
                experts[index] = _PackedExpert(expert, f"{path}.{index}", linears, gate)
    for path, module in list(model.named_modules()):
        if type(module).__name__ in ROUTERS:
            model.set_submodule(path, _TiledRouter(module))
        elif path.endswith(".shared_expert_gate"):
            model.set_submodule(path, _BroadcastGate(module))


def _linear(weight: Tensor, bias: Tensor | None) -> nn.Linear:
    linear = nn.Linear(weight.shape[1], weight.shape[0], bias=False, device="meta")
    linear.weight = nn.Parameter(weight, requires_grad=False)
    if bias is not None:
        linear.bias = nn.Parameter(bias, requires_grad=False)
    return linear


def _tiles(rows: Tensor, size: int) -> list[Tensor]:
    """Copy rows into zero-padded tiles, which all have the same alignment."""
    return [functional.pad(tile, (0, 0, 0, size - len(tile))) for tile in torch.split(rows, size)]
