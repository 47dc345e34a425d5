"""The contexts of all sessions in one tensor, with attention whose shapes a CUDA graph can fix.

A batch's contexts are cut into tiles of equal length, which are attended to separately and then merged by session, as
in Flash-Decoding. Shapes thus depend only on the numbers of sessions and tiles, and not on the longest context.
"""

from collections.abc import Iterable, Sequence

import numpy as np
import torch
from torch import Tensor

from paceline.drafters.hidden.backend import Span
from paceline.drafters.hidden.base_config import BaseDrafterConfig
from paceline.drafters.hidden.layers import Attend
from paceline.engine.graphs import buckets
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.transfer import index_tensor, upload

TILE_TOKENS = 256
_TILE_PAGES = TILE_TOKENS // PAGE
# The columns of a tile: its session's index in the batch, its first position, and its pages. Page 0 is padding.
_SESSION, _START, _PAGES = range(3)


class PagedContextCache:
    """Holds the keys and values of the pages that ``table`` allocates."""

    def __init__(
        self, table: BlockTable, config: BaseDrafterConfig, num_layers: int, dtype: torch.dtype, device: torch.device
    ) -> None:
        self._table = table
        self._device = device
        shape = (num_layers, 2, config.num_key_value_heads, PAGE + table.tokens, config.head_dim)
        # Random, so that a graph that reads the wrong pages fails its comparison at start-up.
        self._kv = torch.randn(shape, dtype=dtype, device=device)

    def locate(self, spans: Sequence[Span]) -> tuple[Tensor, Tensor]:
        """Return the position and the slot of each row of the spans."""
        positions = [position for _, start, end in spans for position in range(start, end)]
        slots = [slot for span in spans for slot in self._table.slots(*span)]
        both = index_tensor([positions, slots], self._device)
        return both[0], both[1]

    def write(self, slots: Tensor, kv: Tensor) -> None:
        """Store keys and values [N, layers, 2, kv heads, d]."""
        self._kv.index_copy_(3, slots, kv.permute(1, 2, 3, 0, 4))

    def tiles(self, contexts: Iterable[tuple[str, int]]) -> Tensor:
        """Return the tiles that cover a batch of (session, context length), one per row."""
        rows = []
        for index, (session_id, length) in enumerate(contexts):
            pages = self._table.session_pages(session_id).pages
            for start in range(0, max(1, length), TILE_TOKENS):
                first_page = start // PAGE
                part = pages[first_page : first_page + _TILE_PAGES]
                padding = [0] * (_TILE_PAGES - len(part))
                rows.append([index, start, *part, *padding])
        return upload(torch.from_numpy(np.array(rows, dtype=np.int64)), self._device)

    def attention(self, tiles: Tensor, lengths: Tensor) -> Attend:
        """Return attention for one block of rows per session, over itself and the first ``lengths`` [S] positions."""
        sessions = tiles[:, _SESSION].contiguous()
        offsets = torch.arange(TILE_TOKENS, device=self._device)
        pages = tiles[:, _PAGES:].index_select(1, offsets // PAGE)
        positions = tiles[:, _START, None] + offsets
        masked = (pages == 0) | (positions >= lengths[sessions, None])
        # Masked positions read slot 0. Their own may hold a former session's NaN, which survives a weight of zero.
        slots = (pages * PAGE + offsets % PAGE).masked_fill(masked, 0).flatten()

        def attend(layer: int, queries: Tensor, keys: Tensor, values: Tensor) -> Tensor:
            # Axes: k is the KV head, s the session, t the tile, b the row, and q the row and query head together.
            num_sessions = len(lengths)
            _, kv_heads, dim = keys.shape
            block = len(keys) // num_sessions

            def by_head(rows: Tensor) -> Tensor:
                return rows.reshape(num_sessions, block, kv_heads, -1, dim).movedim(2, 0).flatten(2, 3)

            scaled = by_head(queries * dim**-0.5)  # k s q d
            cached = self._kv[layer].index_select(2, slots)
            tile_keys, tile_values = cached.view(2, kv_heads, -1, TILE_TOKENS, dim)
            tile_queries = scaled.index_select(1, sessions)
            tile_scores = (tile_queries @ tile_keys.mT).float()  # k t q TILE_TOKENS
            tile_scores.masked_fill_(masked[:, None], -torch.inf)
            scores = (scaled @ by_head(keys).mT).float()  # k s q b

            # One softmax spans a session's block and all its tiles, so they must subtract the same maximum.
            tile_peaks = tile_scores.amax(-1, keepdim=True)
            index = sessions[:, None, None].expand_as(tile_peaks)
            peaks = scores.amax(-1, keepdim=True)
            peaks.scatter_reduce_(1, index, tile_peaks, "amax")
            weights = (scores - peaks).exp_()
            tile_weights = tile_scores.sub_(peaks.index_select(1, sessions)).exp_()
            total = weights.sum(-1, keepdim=True)
            total.index_add_(1, sessions, tile_weights.sum(-1, keepdim=True))

            out = (weights.to(values.dtype) @ by_head(values)).float()
            tile_out = (tile_weights.to(values.dtype) @ tile_values).float()
            out.index_add_(1, sessions, tile_out)
            out = (out / total).to(values.dtype)
            out = out.view(kv_heads, num_sessions, block, -1, dim)
            return out.movedim(0, 2).reshape(queries.shape)

        return attend

    def graph_shapes(self, max_sessions: int) -> list[tuple[int, int]]:
        """Return buckets of (sessions, tiles) that cover every batch which the cache can hold."""
        full_tiles = self._table.tokens // TILE_TOKENS
        shapes: list[tuple[int, int]] = []
        for num_sessions in buckets(max_sessions):
            max_tiles = full_tiles + num_sessions  # each session may add a partial tile
            shapes.extend((num_sessions, num_tiles) for num_tiles in buckets(max_tiles, start=num_sessions))
        return shapes

    def example(self, generator: torch.Generator, num_sessions: int, num_tiles: int) -> tuple[Tensor, Tensor]:
        """Return random arguments for ``attention``, on the CPU. Short contexts make every position matter."""
        tiles = torch.randint(1, self._table.total + 1, (num_tiles, _PAGES + _TILE_PAGES), generator=generator)
        order = torch.randperm(num_tiles, generator=generator)
        tiles[:, _SESSION] = order % num_sessions
        tiles[:, _START] = order // num_sessions * TILE_TOKENS
        lengths = torch.randint(1, PAGE, (num_sessions,), generator=generator)
        return tiles, lengths
