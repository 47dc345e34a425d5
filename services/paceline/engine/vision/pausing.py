"""Divides a vision tower's work into short pieces, between which the engine's thread can run steps.

The pieces have fixed sizes, so the embeddings do not depend on what runs between them.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

ATTENTION = "paceline_vision"  # its name in transformers' registry
_LINEAR_ROWS = 1024
_ATTENTION_SCORES = 1 << 20  # per head

_pause: ContextVar[Callable[[], None]] = ContextVar("pause")


@contextmanager
def pausing_with(pause: Callable[[], None]) -> Iterator[None]:
    token = _pause.set(pause)
    try:
        yield
    finally:
        _pause.reset(token)


def divide_linears(tower: nn.Module) -> None:
    for module in tower.modules():
        if type(module) is nn.Linear:
            module.forward = partial(_linear, module)  # type: ignore[method-assign]


def attention(
    module: nn.Module, query: Tensor, key: Tensor, value: Tensor, attention_mask: Tensor | None, **options: Any
) -> tuple[Tensor, None]:
    """Map [B, heads, N, dim] to [B, N, heads, dim]. Every patch attends to all others of its image."""
    assert attention_mask is None, module
    parts = []
    for queries in torch.split(query, max(1, _ATTENTION_SCORES // key.shape[2]), dim=2):
        _pause.get()()
        attended = nn.functional.scaled_dot_product_attention(queries, key, value, scale=options["scaling"])
        parts.append(attended.transpose(1, 2))
    return torch.cat(parts, dim=1), None


def _linear(layer: nn.Linear, inputs: Tensor) -> Tensor:
    parts = []
    for rows in torch.split(inputs, _LINEAR_ROWS, dim=-2):
        _pause.get()()
        parts.append(nn.functional.linear(rows, layer.weight, layer.bias))
    return parts[0] if len(parts) == 1 else torch.cat(parts, dim=-2)
