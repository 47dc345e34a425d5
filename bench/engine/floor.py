"""The least a step can cost on a machine: its matrix products and one read of the KV it attends to, nothing else."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.native import Kernels
from paceline.engine.backends.torch.linear import packing_works
from torch import Tensor, nn

_COPIED_BYTES = 128 << 20  # more than any cache holds
Work = Callable[[], object]


@dataclass(frozen=True, slots=True)
class Product:
    """A matrix product with weights [n, k]."""

    n: int
    k: int

    def weight(self) -> Tensor:
        """Made up, in float32."""
        return 0.02 * torch.randn(self.n, self.k)


def products_of(model: Any) -> list[Product]:
    """The products of a model's forward pass in order, those that get the same input as one.

    ``model`` is a plain Hugging Face model. They are found by running it: linear layers called with the same tensor
    one after the other could have been one product.
    """
    found: list[tuple[Tensor, Product]] = []

    def note(linear: nn.Linear, args: tuple[Tensor, ...]) -> None:
        rows, product = args[0], Product(linear.out_features, linear.in_features)
        if found and found[-1][0] is rows:
            found[-1] = (rows, Product(found[-1][1].n + product.n, product.k))
        else:
            found.append((rows, product))

    hooks = [module.register_forward_pre_hook(note) for module in model.modules() if type(module) is nn.Linear]
    try:
        with torch.inference_mode():
            model(torch.tensor([[1]]), use_cache=False)
    finally:
        for hook in hooks:
            hook.remove()
    return [product for _, product in found]


class KernelProducts:
    """A model's products by the engine's kernels: made-up weights, packed as an engine packs them."""

    def __init__(self, products: Sequence[Product], kernels: Kernels) -> None:
        self._kernels = kernels
        self._layers = [NativeLinear(p.weight().to(kernels.dtype), None, kernels=kernels) for p in products]

    def of(self, rows: int) -> Work:
        """All products of so many rows, one after the other, into room that is there already."""
        dtype = self._kernels.dtype
        inputs = {layer.in_features: torch.randn(rows, layer.in_features).to(dtype) for layer in self._layers}
        outputs = {layer.out_features: torch.empty(rows, layer.out_features, dtype=dtype) for layer in self._layers}
        calls = [(inputs[layer.in_features], layer.arguments, outputs[layer.out_features]) for layer in self._layers]

        def multiply() -> None:
            for taken, linear, out in calls:
                self._kernels.matmul(taken, linear, None, out)

        return multiply


def torch_products(products: Sequence[Product], rows: int, dtype: torch.dtype) -> dict[str, Work]:
    """All products of so many rows by whatever torch multiplies with at best here, which is the key."""
    inputs = {product.k: torch.randn(rows, product.k).to(dtype) for product in products}
    weights = [product.weight().to(dtype) for product in products]
    if not packing_works(dtype, rows):
        plain = [(inputs[product.k], weight) for product, weight in zip(products, weights, strict=True)]
        return {"torch": lambda: [nn.functional.linear(*each) for each in plain]}
    operators: Any = torch.ops.mkldnn
    packed = [
        (inputs[product.k], operators._reorder_linear_weight(weight, rows))  # noqa: SLF001
        for product, weight in zip(products, weights, strict=True)
    ]
    multiply = operators._linear_pointwise  # noqa: SLF001
    return {"oneDNN": lambda: [multiply(taken, weight, None, "none", [], "") for taken, weight in packed]}


class Copy:
    """Memory copied, to tell how long reading so many bytes of KV takes just now."""

    def __init__(self) -> None:
        self._source = torch.ones(_COPIED_BYTES, dtype=torch.uint8)
        self._target = torch.zeros(_COPIED_BYTES, dtype=torch.uint8)

    def seconds(self, size: int) -> float:
        """Of ``size`` bytes at the rate of a copy."""
        started = time.perf_counter()
        self._target.copy_(self._source)
        return (time.perf_counter() - started) * size / _COPIED_BYTES
