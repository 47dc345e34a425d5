"""Converts a step plan to tensors: flattened rows, and query tiles for attention.

A query tile is a fixed index of consecutive rows of one session. Tiling and bucketing decide only what is computed
together, and never change a row's result.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import torch
from torch import Tensor

from paceline.engine.interface import Slice, StepPlan
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.sizes import PAGE, count_pages
from paceline.engine.kv_cache.states import StateTable, StateUpdate
from paceline.engine.kv_cache.windows import WindowTable
from paceline.engine.transfer import index_tensor

KV_BLOCK = 128  # KV positions per matmul in torch attention
PAGES_PER_BLOCK = KV_BLOCK // PAGE
MAX_RAGGED_TILE = 64  # rows
RAGGED_PAGES = 4  # pages per block in the CPU kernels (attention_block.h)


def padded_blocks(kv_len: int) -> int:
    """Round a KV length up to 1 … 8, 10, 12, 14, 16, 20, 24 … blocks, so that few buckets cover all lengths."""
    blocks = -(-kv_len // KV_BLOCK)
    step = max(1, 1 << max(0, (blocks - 1).bit_length() - 3))
    return -(-blocks // step) * step


@dataclass(slots=True)
class Bucket:
    """Query tiles with equally many KV blocks, which torch attention processes together."""

    blocks: int  # KV blocks each tile spans
    rows: Tensor  # int64 [tiles * query_tile], rows of the step; a tile's padding repeats its last row
    positions: Tensor  # int64 [tiles, query_tile]
    pages: Tensor  # int64 [tiles * blocks * PAGES_PER_BLOCK]
    window_pages: Tensor | None = None  # likewise, for the layers that keep only their window
    _masks: dict[int | None, Tensor] = field(default_factory=dict)

    def mask(self, window: int | None) -> Tensor:
        """Return the cached additive causal mask, [tiles, blocks, 1, 1, query_tile, KV_BLOCK].

        ``window`` is the sliding window's size, including the row itself.
        """
        if window not in self._masks:
            span = self.blocks * KV_BLOCK
            key = torch.arange(span, device=self.positions.device)
            query = self.positions[..., None]
            masked = key > query
            if window is not None:
                masked |= key <= query - window
            mask = torch.zeros(masked.shape, device=masked.device).masked_fill_(masked, -torch.inf)
            by_block = mask.view(*self.positions.shape, self.blocks, KV_BLOCK).transpose(1, 2)
            self._masks[window] = by_block[:, :, None, None]
        return self._masks[window]


@dataclass(frozen=True, slots=True)
class Ragged:
    """Query tiles and page tables for kernels that read the KV pages directly."""

    tiles: Tensor  # int64 [tiles, 4]: first row, row count, first position, offset into ``pages``; see kernels.h
    pages: Tensor  # int64: the sessions' page tables, each padded with page 0 to a multiple of RAGGED_PAGES
    window_pages: Tensor | None = None  # likewise, for the layers that keep only their window


class StateRows(NamedTuple):
    """One slice, as the recurrent layers see it."""

    first_row: int
    num_rows: int
    update: StateUpdate


class ImageRows(NamedTuple):
    """The rows of a step whose embeddings come from a vision tower."""

    rows: Tensor  # int64 [R]
    embeddings: Tensor  # [R, H]

    def replace_in(self, embedded: Tensor) -> Tensor:
        """``embedded`` are the tokens' own embeddings, [1, N, H]."""
        return embedded.index_copy(1, self.rows, self.embeddings[None])


@dataclass(frozen=True, slots=True)
class Batch:
    """The tensors of one step. It has n tokens, padded to N rows."""

    input_ids: Tensor  # int64 [1, N]
    positions: Tensor  # int64 [1, N], for the rotary embedding; images may make it [3, 1, N]
    slots: Tensor  # int64 [n], each row's slot in the KV cache
    logit_rows: Tensor  # int64: the rows that need logits, padded to the row tile
    num_logits: int  # before padding
    buckets: tuple[Bucket, ...] = ()
    ragged: Ragged | None = None  # replaces the buckets if the backend is ragged
    states: tuple[StateRows, ...] = ()  # empty without recurrent layers
    window_slots: Tensor | None = None  # as ``slots``, for the buckets' window pages


@dataclass(frozen=True, slots=True)
class Layout:
    row_tile: int
    query_tile: int
    max_blocks: int  # (tile, KV block) pairs per bucket, which bounds its memory
    device: torch.device
    ragged: bool = False  # see ``KernelBackend.ragged``
    min_tiles: int = 1  # of a long slice, so that every thread has work

    def lay_out(self, plan: StepPlan, table: BlockTable) -> Batch:
        """Build the batch for a plan that ``table`` has begun."""
        tokens = [token for piece in plan.slices for token in piece.tokens]
        positions = [position for piece in plan.slices for position in range(piece.start, piece.end)]
        slots: list[int] = []
        logit_rows: list[int] = []
        for piece in plan.slices:
            pages = table.session_pages(piece.session_id).pages
            logit_rows += [len(slots) + row for row in piece.logit_rows]
            slots += _slots(piece, pages)
        padding = [0] * (-len(tokens) % self.row_tile)
        return Batch(
            input_ids=self._tensor(tokens + padding)[None],
            positions=self._tensor(positions + padding)[None],
            slots=self._tensor(slots),
            logit_rows=self._tensor(logit_rows + [0] * (-len(logit_rows) % self.row_tile)),
            num_logits=len(logit_rows),
            buckets=() if self.ragged else tuple(self._buckets(plan, table)),
            ragged=self._ragged(plan, table) if self.ragged else None,
            states=() if table.states is None else tuple(self._state_rows(plan, table.states)),
            window_slots=None if self.ragged or table.windows is None else self._window_slots(plan, table.windows),
        )

    def _window_slots(self, plan: StepPlan, windows: WindowTable) -> Tensor:
        slots: list[int] = []
        for piece in plan.slices:
            pages = windows.pages(piece.session_id)
            slots += _slots(piece, pages)
        return self._tensor(slots)

    def _state_rows(self, plan: StepPlan, states: StateTable) -> Iterator[StateRows]:
        row = 0
        for piece in plan.slices:
            yield StateRows(row, len(piece.tokens), states.update(piece.session_id))
            row += len(piece.tokens)

    def _ragged(self, plan: StepPlan, table: BlockTable) -> Ragged:
        tiles: list[list[int]] = []
        pages: list[int] = []
        window_pages: list[int] = []
        row = 0
        for piece in plan.slices:
            # Taller tiles share more of the work on keys and values, and a verify step reads them only once.
            tile = max(self.query_tile, min(MAX_RAGGED_TILE, -(-len(piece.tokens) // self.min_tiles)))
            for offset in range(0, len(piece.tokens), tile):
                count = min(tile, len(piece.tokens) - offset)
                tiles.append([row + offset, count, piece.start + offset, len(pages)])
            row += len(piece.tokens)
            num_pages = count_pages(piece.end)
            padding = [0] * (-num_pages % RAGGED_PAGES)
            pages += table.session_pages(piece.session_id).pages[:num_pages]
            pages += padding
            if table.windows is not None:
                window_pages += table.windows.pages(piece.session_id)[:num_pages]
                window_pages += padding
        return Ragged(self._tensor(tiles), self._tensor(pages), self._tensor(window_pages) if window_pages else None)

    def _tensor(self, values: list[int] | list[list[int]]) -> Tensor:
        return index_tensor(values, self.device)

    def _buckets(self, plan: StepPlan, table: BlockTable) -> Iterator[Bucket]:
        by_blocks: dict[int, list[tuple[int, int, int, int]]] = defaultdict(list)  # (slice, first row, position, rows)
        row = 0
        for index, piece in enumerate(plan.slices):
            for offset in range(0, len(piece.tokens), self.query_tile):
                count = min(self.query_tile, len(piece.tokens) - offset)
                position = piece.start + offset
                by_blocks[padded_blocks(position + count)].append((index, row + offset, position, count))
            row += len(piece.tokens)
        # Later pages may have been reserved during this step, and not be zeroed yet.
        page_lists = [table.session_pages(piece.session_id).pages[: -(-piece.end // PAGE)] for piece in plan.slices]
        window_lists = [table.windows.pages(piece.session_id) for piece in plan.slices] if table.windows else []
        for blocks, tiles in by_blocks.items():
            per_bucket = max(1, self.max_blocks // blocks)
            for first in range(0, len(tiles), per_bucket):
                yield self._bucket(tiles[first : first + per_bucket], blocks, page_lists, window_lists)

    def _bucket(
        self,
        tiles: list[tuple[int, int, int, int]],
        blocks: int,
        page_lists: list[list[int]],
        window_lists: list[list[int]],
    ) -> Bucket:
        width = blocks * PAGES_PER_BLOCK
        steps = torch.arange(self.query_tile, device=self.device)
        spec = self._tensor([list(tile) for tile in tiles])
        offsets = torch.minimum(steps, spec[:, 3:] - 1)  # [tiles, query_tile]
        slice_indices = sorted({tile[0] for tile in tiles})
        tile_slices = self._tensor([slice_indices.index(tile[0]) for tile in tiles])

        def by_tile(lists: list[list[int]]) -> Tensor:
            by_slice = self._tensor([(lists[n] + [0] * width)[:width] for n in slice_indices])
            return by_slice[tile_slices].flatten()

        return Bucket(
            blocks=blocks,
            rows=(spec[:, 1:2] + offsets).flatten(),
            positions=spec[:, 2:3] + offsets,
            pages=by_tile(page_lists),
            window_pages=by_tile(window_lists) if window_lists else None,
        )


def _slots(piece: Slice, pages: Sequence[int]) -> list[int]:
    return [pages[position // PAGE] * PAGE + position % PAGE for position in range(piece.start, piece.end)]


def tiles_for_team(kv_heads: int) -> int:
    """An attention task is one tile and one KV head. With two tasks per thread, they finish at about the same time."""
    return -(-2 * torch.get_num_threads() // kv_heads)
