"""Chooses each request's drafts from its packed paths on the device, which alone knows the last step's tokens.

Nothing here synchronises with the host. ``PlacedDraft.after`` makes the same choice there. No import of vLLM.
"""

from array import array
from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from paceline.types.draft_tree import SEPARATOR, TOKEN_BYTES
from paceline.vllm_adapter.step_inputs import PlacedDraft

_NUM_FIELDS = 5
_SEPARATOR = int.from_bytes(SEPARATOR, signed=True)


def make_table(slots: Sequence[int], drafts: Sequence[PlacedDraft]) -> NDArray[np.int64]:
    """Return a row for each request: its slot, its draft's fields, and its paths, padded with separators."""
    num_bytes = max(len(draft.paths) for draft in drafts) + TOKEN_BYTES
    rows = [
        array("i", (slot, draft.position, draft.max_drafts, draft.num_head_drafts, draft.min_drafts)).tobytes()
        + draft.paths.ljust(num_bytes, b"\xff")
        for slot, draft in zip(slots, drafts, strict=True)
    ]
    return np.frombuffer(b"".join(rows), np.int32).reshape(len(rows), -1).astype(np.int64)


def write_drafts(table: Tensor, texts: Tensor, text_lens: Tensor, drafts: Tensor, vocab_size: int) -> None:
    """Overwrite ``drafts`` with the path that continues each text, or else keep the head's drafts. Pad with fillers.

    Args:
        table: From ``make_table``.
        texts: [slots, context length]
        text_lens: [slots]
        drafts: [slots, width]
    """
    slots = table[:, 0]
    positions, max_drafts, num_head_drafts, min_drafts = table[:, 1:_NUM_FIELDS, None].unbind(1)
    paths = table[:, _NUM_FIELDS:]
    indices = torch.arange(paths.shape[1], device=table.device)
    path_starts = torch.where(paths == _SEPARATOR, indices, 0).cummax(1).values
    depths = indices - path_starts

    expected = texts[slots[:, None], (positions + depths - 1).clamp_(0, texts.shape[1] - 1)]
    num_wrong = (paths != expected).cumsum(1)
    is_text = (num_wrong == num_wrong.gather(1, path_starts)) & (depths == text_lens[slots, None] - positions)
    last = paths.shape[1] - 1  # always a separator
    text_ends = torch.where(is_text, indices, last).amin(1, keepdim=True)

    columns = torch.arange(drafts.shape[1], device=table.device)
    chains = paths.gather(1, (text_ends + 1 + columns).clamp_(max=last))
    is_draft = ((chains < 0) | (chains >= vocab_size) | (columns >= max_drafts)).cumsum(1) == 0
    is_draft &= is_draft.sum(1, keepdim=True) >= min_drafts
    head = drafts[slots]
    keeps_head = (columns < num_head_drafts) & (head >= 0) & ~is_draft[:, :1]
    drafts[slots] = torch.where(is_draft, chains, torch.where(keeps_head, head, vocab_size - 1))
