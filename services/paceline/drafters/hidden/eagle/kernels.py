"""Runs an EAGLE-3 drafter's linear layers on a backend's kernels. Its other operations stay in torch."""

from __future__ import annotations

from torch import nn

from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.engine.backends.interface import DrafterKernels, KernelBackend


def use_kernels(network: EagleDrafter, backend: KernelBackend) -> DrafterKernels | None:
    """Replace the network's linear layers by batch-invariant ones, or return None if the backend has none for it."""
    linears = [
        (parent, name, child)
        for parent in network.modules()
        for name, child in parent.named_children()
        if isinstance(child, nn.Linear)
    ]
    kernels = backend.drafter_kernels(width for _, _, linear in linears for width in linear.weight.shape)
    if kernels is not None:
        for parent, name, linear in linears:
            setattr(parent, name, kernels.linear(linear.weight, None))
    return kernels
