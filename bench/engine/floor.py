"""The floor of a step's time on this machine: its matmuls plus one read of the KV cache that it attends to."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.native import Kernels
from paceline.engine.backends.torch.linear import packing_works
from torch import Tensor, nn

_COPY_BYTES = 128 << 20  # larger than the CPU caches
Work = Callable[[], object]


@dataclass(frozen=True, slots=True)
class Matmul:
    """The shape of a matmul with weights [n, k]."""

    n: int
    k: int

    def random_weight(self) -> Tensor:
        return 0.02 * torch.randn(self.n, self.k)


def trace_matmuls(model: Any) -> list[Matmul]:
    """Run a Hugging Face model once and return its matmuls in order.

    Consecutive linear layers that take the same tensor count as one matmul, since they could be fused.
    """
    traced: list[tuple[Tensor, Matmul]] = []

    def record(linear: nn.Linear, args: tuple[Tensor, ...]) -> None:
        hidden = args[0]
        out_features = linear.out_features
        if traced and traced[-1][0] is hidden:
            out_features += traced.pop()[1].n
        traced.append((hidden, Matmul(out_features, linear.in_features)))

    hooks = [module.register_forward_pre_hook(record) for module in model.modules() if type(module) is nn.Linear]
    try:
        with torch.inference_mode():
            model(torch.tensor([[1]]), use_cache=False)
    finally:
        for hook in hooks:
            hook.remove()
    return [matmul for _, matmul in traced]


class KernelMatmuls:
    """A model's matmuls on the native kernels, with random weights that are packed as the engine packs them."""

    def __init__(self, matmuls: Sequence[Matmul], kernels: Kernels) -> None:
        self._kernels = kernels
        self._layers = [
            NativeLinear(matmul.random_weight().to(kernels.dtype), None, kernels=kernels) for matmul in matmuls
        ]

    def work(self, rows: int) -> Work:
        """Return a function that runs every matmul on ``rows`` rows, into preallocated outputs."""
        dtype = self._kernels.dtype
        inputs = {layer.in_features: torch.randn(rows, layer.in_features).to(dtype) for layer in self._layers}
        outputs = {layer.out_features: torch.empty(rows, layer.out_features, dtype=dtype) for layer in self._layers}
        calls = [(inputs[layer.in_features], layer.arguments, outputs[layer.out_features]) for layer in self._layers]

        def multiply() -> None:
            for hidden, linear, out in calls:
                self._kernels.matmul(hidden, linear, None, out)

        return multiply


def torch_matmuls(matmuls: Sequence[Matmul], rows: int, dtype: torch.dtype) -> dict[str, Work]:
    """Return the name of torch's best backend here, with a function that runs every matmul on it."""
    inputs = {matmul.k: torch.randn(rows, matmul.k).to(dtype) for matmul in matmuls}
    operands = [(inputs[matmul.k], matmul.random_weight().to(dtype)) for matmul in matmuls]
    if not packing_works(dtype, rows):
        return {"torch": lambda: [nn.functional.linear(hidden, weight) for hidden, weight in operands]}
    operators: Any = torch.ops.mkldnn
    packed = [(hidden, operators._reorder_linear_weight(weight, rows)) for hidden, weight in operands]  # noqa: SLF001
    multiply = operators._linear_pointwise  # noqa: SLF001
    return {"oneDNN": lambda: [multiply(hidden, weight, None, "none", [], "") for hidden, weight in packed]}


class CopyTimer:
    """Estimates the time to read KV data from the machine's current memory copy rate."""

    def __init__(self) -> None:
        self._source = torch.ones(_COPY_BYTES, dtype=torch.uint8)
        self._target = torch.zeros(_COPY_BYTES, dtype=torch.uint8)

    def seconds(self, num_bytes: int) -> float:
        """Time one copy and scale the result to ``num_bytes``."""
        started = time.perf_counter()
        self._target.copy_(self._source)
        return (time.perf_counter() - started) * num_bytes / _COPY_BYTES
