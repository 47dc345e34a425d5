"""Reference block attention, for training and for any device.

Each row of a block attends to the context before the block's anchor and, bidirectionally, to the block itself.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.drafters.hidden.layers import Attend

_MIN_GROWTH_TOKENS = 256


class ContextCache:
    """A contiguous KV cache for one session. Committed positions are appended once, and draft positions truncated."""

    def __init__(self) -> None:
        self._kv: Tensor | None = None  # [2, layers, capacity, kv heads, d]
        self._length = 0

    def __len__(self) -> int:
        return self._length

    def append(self, keys: Tensor, values: Tensor) -> None:
        """Append N positions. Both arguments are [layers, N, kv heads, d]."""
        num_layers, num_tokens, num_heads, head_dim = keys.shape
        end = self._length + num_tokens
        if self._kv is None or self._kv.shape[2] < end:
            capacity = max(end + _MIN_GROWTH_TOKENS, 2 * self._length)
            grown = keys.new_empty((2, num_layers, capacity, num_heads, head_dim))
            if self._kv is not None:
                grown[:, :, : self._length] = self._kv[:, :, : self._length]
            self._kv = grown
        self._kv[0, :, self._length : end] = keys
        self._kv[1, :, self._length : end] = values
        self._length = end

    def truncate(self, length: int) -> None:
        assert length <= self._length, (length, self._length)
        self._length = length

    def layer(self, index: int) -> tuple[Tensor, Tensor]:
        """Return a layer's keys and values, each [len, kv heads, d]."""
        assert self._kv is not None, "the cache is empty"
        return self._kv[0, index, : self._length], self._kv[1, index, : self._length]


def attend_blocks(
    queries: Tensor,
    keys: Tensor,
    values: Tensor,
    context: tuple[Tensor, Tensor],
    *,
    block: int,
    lengths: Tensor | None = None,
) -> Tensor:
    """Compute attention for A blocks of ``block`` rows that share one context. The result is shaped like ``queries``.

    Args:
        queries: [A * block, heads, d].
        keys, values: The blocks' own, [A * block, kv heads, d].
        context: Keys and values, each [S, kv heads, d].
        lengths: [A], the number of context positions that each block sees. Defaults to all S.
    """
    # Axes in the comments: k is the KV head, a the block, g the query head within its group, and b the row.
    num_rows, heads, dim = queries.shape
    blocks = num_rows // block
    kv_heads = keys.shape[1]
    group = heads // kv_heads
    context_keys, context_values = context
    length = len(context_keys)
    scaled = (queries * dim**-0.5).view(blocks, block, kv_heads, group, dim).permute(2, 0, 3, 1, 4)  # k a g b d
    context_scores = torch.matmul(scaled.reshape(kv_heads, num_rows * group, dim), context_keys.permute(1, 2, 0))
    block_keys = keys.view(blocks, block, kv_heads, dim).permute(2, 0, 3, 1)  # k a d b
    block_scores = torch.matmul(scaled.reshape(kv_heads, blocks, group * block, dim), block_keys)  # k a (g b) b
    context_scores = context_scores.view(kv_heads, blocks, group * block, length)  # k a (g b) S
    if lengths is not None:
        masked = torch.arange(length, device=lengths.device)[None, :] >= lengths[:, None]
        context_scores = context_scores.masked_fill(masked[None, :, None, :], -torch.inf)
    probs = torch.softmax(torch.cat((context_scores, block_scores), -1), dim=-1, dtype=torch.float32).to(values.dtype)
    context_probs = probs[..., :length].reshape(kv_heads, num_rows * group, length)
    context_out = torch.matmul(context_probs, context_values.transpose(0, 1))
    block_values = values.view(blocks, block, kv_heads, dim).permute(2, 0, 1, 3)  # k a b d
    out = torch.matmul(probs[..., length:], block_values) + context_out.view(kv_heads, blocks, group * block, dim)
    return out.view(kv_heads, blocks, group, block, dim).permute(1, 3, 0, 2, 4).reshape(num_rows, heads, dim)


def attend_caches(caches: Sequence[ContextCache], block_size: int) -> Attend:
    """Return attention for one block per session. The contexts can have any lengths, including zero."""

    def attend(layer: int, queries: Tensor, keys: Tensor, values: Tensor) -> Tensor:
        out = torch.empty_like(queries)
        for index, cache in enumerate(caches):
            rows = slice(index * block_size, (index + 1) * block_size)
            context = cache.layer(layer) if len(cache) else (keys[:0], values[:0])
            out[rows] = attend_blocks(queries[rows], keys[rows], values[rows], context, block=block_size)
        return out

    return attend
