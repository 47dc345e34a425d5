"""Runs an EAGLE-3 drafter's linear layers on a backend's kernels. Its other operations stay in torch."""

from torch import nn

from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.engine.backends.interface import KernelBackend
from paceline.engine.layers.linear import DraftHead, Linear
from paceline.engine.layers.matrix import Matrix


def use_kernels(network: EagleDrafter, backend: KernelBackend) -> DraftHead | None:
    """Replace the linear layers by batch-invariant ones. Return the LM head, or None if the backend has no kernels."""
    linears = [
        (parent, name, child)
        for parent in network.modules()
        for name, child in parent.named_children()
        if isinstance(child, nn.Linear)
    ]
    kernels = backend.drafter_kernels(width for _, _, linear in linears for width in linear.weight.shape)
    if kernels is None:
        return None
    head_weight = Matrix((network.lm_head.weight,))
    for parent, name, linear in linears:
        setattr(parent, name, kernels.linear(linear.weight, None))
    head = network.get_submodule("lm_head")
    assert isinstance(head, Linear), head
    return head.draft_head(head_weight)
