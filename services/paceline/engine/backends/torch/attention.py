"""Batch-invariant paged attention in torch.

For every query tile (a fixed number of rows of one session) and every block of 128 KV positions:

    scores = q · kᵀ          one matmul of fixed shape, reduced only over the head dimension
    p      = exp(scores - the row's maximum), by element; masked positions are exactly 0
    out    = Σ p · v / Σ p   one matmul and one sum of fixed shape per block; a balanced tree adds the blocks

No sum runs over a row's whole span, as it would in ``torch.softmax``: the span depends on the other rows of the tile,
and CUDA chooses its kernel, and so the order of summation, by the span.

Matmuls of one shape round a row identically whatever else is in the batch. Spans are padded to whole blocks. Padding
adds exact zeros, either last or as whole subtrees, so it changes no rounding. Since torch guarantees none of this,
``probe.check_invariance`` tests it at every load.
"""

from typing import Any

import torch
from torch import Tensor, nn

from paceline.engine.batch import KV_BLOCK, Batch, Bucket
from paceline.engine.kv_cache.store import KVStore


class TorchAttention:
    """Implements ``AttentionBackend`` for one step."""

    def __init__(self, batch: Batch, store: KVStore) -> None:
        self._batch = batch
        self._store = store

    def attend(
        self, layer: int, module: nn.Module, query: Tensor, key: Tensor, value: Tensor, **options: Any
    ) -> Tensor:
        del module
        slots = self._batch.window_slots if layer in self._store.windowed_layers else self._batch.slots
        assert slots is not None
        rows = len(slots)
        new_keys = key[0].transpose(0, 1)[:rows]  # the further rows are padding
        new_values = value[0].transpose(0, 1)[:rows]
        self._store.write(layer, slots, new_keys, new_values)

        heads = query.shape[1]
        width = self._store.shapes[layer].value_dim
        scaling = options.get("scaling")
        if scaling is None:
            scaling = query.shape[-1] ** -0.5
        out = query.new_zeros(query.shape[2], heads * width)
        by_row = query[0].transpose(0, 1)  # [N, heads, dim]
        for bucket in self._batch.buckets:
            attended = self._attend_bucket(layer, bucket, by_row, scaling=scaling, options=options)
            # Padding repeats a tile's last row, so duplicate indices write identical values.
            out.index_copy_(0, bucket.rows, attended.to(out.dtype))
        return out.view(1, -1, heads, width)

    def _attend_bucket(
        self, layer: int, bucket: Bucket, query: Tensor, *, scaling: float, options: dict[str, Any]
    ) -> Tensor:
        """query: [N, heads, dim] → float32 [tiles * query_tile, heads * value_dim]."""
        shape = self._store.shapes[layer]
        pages = bucket.window_pages if layer in self._store.windowed_layers else bucket.pages
        assert pages is not None
        tiles, tile = bucket.positions.shape
        groups = query.shape[1] // shape.kv_heads
        dims = (tiles, bucket.blocks, shape.kv_heads, groups, tile)  # T, B, H, G, t
        keys = self._store.gather(self._store.keys[layer], pages, block=KV_BLOCK, heads=shape.kv_heads)
        scores = _scores(query.index_select(0, bucket.rows), keys, dims, scaling)  # [T, B, H, G, t, 128]
        del keys  # so that the gathered keys and values never take memory together
        softcap = options.get("softcap")
        if softcap is not None:
            scores = scores.div_(softcap).tanh_().mul_(softcap)
        scores.add_(bucket.mask(options.get("sliding_window")))

        peaks = scores.amax((1, 5), keepdim=True)
        weights = scores.sub_(peaks).exp_()
        denominators = tree_sum(weights.sum(-1, keepdim=True))
        sinks = options.get("s_aux")  # a score of each head that has no value
        if sinks is not None:
            excess = sinks.float().view(shape.kv_heads, groups, 1, 1) - peaks[:, 0]
            # As wide as a block, so that torch computes every row with vector instructions.
            sink_weights = excess.repeat(1, 1, 1, 1, KV_BLOCK).exp_()
            denominators = denominators + sink_weights[..., :1]

        values = self._store.gather(self._store.values[layer], pages, block=KV_BLOCK, heads=shape.kv_heads)
        block_weights = weights.view(-1, groups * tile, KV_BLOCK)
        block_values = values.view(-1, KV_BLOCK, shape.value_dim)
        partial = torch.bmm(block_weights, block_values).view(*dims, shape.value_dim)
        total = tree_sum(partial) / denominators
        return total.permute(0, 3, 1, 2, 4).reshape(tiles * tile, -1)  # [T, H, G, t, D] → [T * t, H * G * D]


def _scores(query: Tensor, keys: Tensor, dims: tuple[int, int, int, int, int], scaling: float) -> Tensor:
    """query: [T * t, H * G, D]; keys: [T * B, H, 128, D] → [T, B, H, G, t, 128]."""
    tiles, blocks, kv_heads, groups, tile = dims
    width = query.shape[-1]
    scaled = query.to(torch.float32).mul(scaling)
    by_head = scaled.view(tiles, 1, tile, kv_heads, groups, width).permute(0, 1, 3, 4, 2, 5)
    # Each block gets its own copy of the queries, so that all matmuls have one shape.
    repeated = by_head.expand(-1, blocks, -1, -1, -1, -1)
    block_queries = repeated.reshape(-1, groups * tile, width)
    block_keys = keys.view(-1, KV_BLOCK, width)
    scores = torch.bmm(block_queries, block_keys.transpose(1, 2))
    return scores.view(*dims, KV_BLOCK)


def tree_sum(partials: Tensor) -> Tensor:
    """Sum over dimension 1 in a balanced pairwise tree, so that trailing zeros cannot change the result.

    An unpaired element moves up a level, as if zero had been added to it.
    """
    while partials.shape[1] > 1:
        count = partials.shape[1]
        even = count - count % 2
        paired = partials[:, 0:even:2] + partials[:, 1:even:2]
        partials = torch.cat([paired, partials[:, even:]], 1) if count % 2 else paired
    return partials[:, 0]
