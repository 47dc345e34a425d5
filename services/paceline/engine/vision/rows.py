"""What images change in a step: the embeddings of their rows, and in Qwen's models the rotary positions.

There an image's rows share one position on the first of three axes, and count its rows and columns on the others. The
text after it goes on from the highest, so its rotary positions lag behind its positions in the KV cache.
"""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from paceline.engine.batch import Batch, ImageRows
from paceline.engine.interface import StepPlan
from paceline.engine.transfer import index_tensor
from paceline.engine.vision.images import NativeImages, StoredImage


class PlacedImage(NamedTuple):
    start: int  # of its span in the prompt
    image: StoredImage


def add_images(
    batch: Batch, plan: StepPlan, by_session: Mapping[str, Sequence[PlacedImage]], images: NativeImages
) -> tuple[Tensor, ImageRows | None]:
    """Return the rotary positions, [1, N] or by axis [3, 1, N], and the rows whose embeddings are an image's."""
    rows: list[int] = []
    embeddings: list[Tensor] = []
    positions: list[tuple[int, int, int]] = []
    for piece in plan.slices:
        placed = by_session.get(piece.session_id, ())
        for start, image in placed:
            first, last = (bisect_left(image.offsets, bound - start) for bound in (piece.start, piece.end))
            if first < last:
                rows += [len(positions) + start + offset - piece.start for offset in image.offsets[first:last]]
                embeddings.append(images.embeddings(image)[first:last])
        positions += [rotary_position(position, placed) for position in range(piece.start, piece.end)]
    device = batch.positions.device
    positions += [(0, 0, 0)] * (batch.positions.shape[1] - len(positions))
    by_axis = [list(axis) for axis in zip(*positions, strict=True)]
    if by_axis[0] == by_axis[1] == by_axis[2]:
        rotary = index_tensor(by_axis[0], device)[None]
    else:
        rotary = index_tensor(by_axis, device)[:, None]
    return rotary, ImageRows(index_tensor(rows, device), torch.cat(embeddings)) if rows else None


def rotary_position(position: int, placed: Sequence[PlacedImage]) -> tuple[int, int, int]:
    lag = 0
    for start, image in placed:
        first = start + image.offsets[0]
        if image.grid is None or position < first:
            break
        num_rows, num_columns = image.grid
        row, column = divmod(position - first, num_columns)
        if row < num_rows:
            return first - lag, first - lag + row, first - lag + column
        lag += num_rows * num_columns - max(num_rows, num_columns)
    return position - lag, position - lag, position - lag
