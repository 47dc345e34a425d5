"""Routes the attention calls of Hugging Face models to the current step's backend."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol, runtime_checkable

from torch import Tensor, nn

NAME = "paceline"  # the key in transformers' AttentionInterface


@runtime_checkable
class TreeAttention(Protocol):
    """The attention of a step that can have leaves."""

    def accept_leaf(self, index: int) -> None:
        """After the step, move the KV entries of one of its leaves into the place of the draft token it replaces."""


class AttentionBackend(Protocol):
    def attend(
        self, layer: int, module: nn.Module, query: Tensor, key: Tensor, value: Tensor, **options: Any
    ) -> Tensor:
        """Map query [1, heads, N, dim] and key, value [1, kv_heads, N, dim] to [1, N, heads, value_dim].

        Padding rows of the result are zero.
        """


# A context variable, because not every model passes unknown arguments down to its attention modules.
current_attention: ContextVar[AttentionBackend] = ContextVar("paceline_attention")


@contextmanager
def use_attention(attention: AttentionBackend) -> Iterator[None]:
    token = current_attention.set(attention)
    try:
        yield
    finally:
        current_attention.reset(token)


def attention_function(
    module: nn.Module, query: Tensor, key: Tensor, value: Tensor, attention_mask: Tensor | None, **options: Any
) -> tuple[Tensor, None]:
    """The function that Hugging Face attention modules call."""
    layer = int(module.layer_idx)  # type: ignore[arg-type]  # nn.Module attributes are untyped
    attention = current_attention.get()
    return attention.attend(layer, module, query, key, value, attention_mask=attention_mask, **options), None


def register() -> None:
    """Register the function with transformers, if it is imported. No mask is registered, so models build none."""
    modeling = sys.modules.get("transformers.modeling_utils")
    if modeling is not None:
        modeling.AttentionInterface.register(NAME, attention_function)
