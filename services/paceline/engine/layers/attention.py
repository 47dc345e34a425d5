"""Routes the attention calls of Hugging Face models to the current step's backend."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol

from torch import Tensor, nn

NAME = "paceline"  # the key in transformers' AttentionInterface


class AttentionBackend(Protocol):
    def attend(
        self, layer: int, module: nn.Module, query: Tensor, key: Tensor, value: Tensor, **options: Any
    ) -> Tensor:
        """Map query [1, heads, N, dim] and key, value [1, kv_heads, N, dim] to [1, N, heads, value_dim].

        ``layer`` is the module's ``kv_layer``. Padding rows of the result are zero.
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
    attention, layer = current_attention.get(), kv_layer(module)
    return attention.attend(layer, module, query, key, value, attention_mask=attention_mask, **options), None


def kv_layer(module: Any) -> int:
    """Return the layer whose keys and values an attention module uses. Gemma 4's last layers use earlier ones."""
    if not getattr(module, "is_kv_shared_layer", False):
        return int(module.layer_idx)
    kinds = module.config.layer_types[: module.config.num_hidden_layers - module.config.num_kv_shared_layers]
    return max(index for index, kind in enumerate(kinds) if kind == module.config.layer_types[module.layer_idx])


def register() -> None:
    """Register the function with transformers, if it is imported. No mask is registered, so models build none."""
    modeling = sys.modules.get("transformers.modeling_utils")
    if modeling is not None:
        modeling.AttentionInterface.register(NAME, attention_function)
