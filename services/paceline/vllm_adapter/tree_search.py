"""Chooses each request's drafts from its packed paths on the device, which alone knows the last step's tokens.

Nothing here synchronises with the host. ``PlacedDraft.after`` makes the same choice there. No import of vLLM.
"""

from array import array
from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from paceline.common.types.draft_tree import SEPARATOR, TOKEN_BYTES
from paceline.vllm_adapter import lookups
from paceline.vllm_adapter.step_inputs import PlacedDraft

_NUM_FIELDS = len(PlacedDraft._fields)  # with the slot in place of the paths
_SEPARATOR = int.from_bytes(SEPARATOR, signed=True)


def make_table(slots: Sequence[int], drafts: Sequence[PlacedDraft]) -> NDArray[np.int64]:
    """Return a row for each request: its slot, its draft's fields, and its paths, padded with separators."""
    num_bytes = max(len(draft.paths) for draft in drafts) + TOKEN_BYTES
    rows = [
        array("i", (slot, position, *limits)).tobytes() + paths.ljust(num_bytes, b"\xff")
        for slot, (position, paths, *limits) in zip(slots, drafts, strict=True)
    ]
    return np.frombuffer(b"".join(rows), np.int32).reshape(len(rows), -1).astype(np.int64)


def write_drafts(
    table: Tensor, texts: Tensor, text_lens: Tensor, drafts: Tensor, vocab_size: int, *, longest_text: int = 0
) -> None:
    """Overwrite ``drafts`` with the path that continues each text, or else continue the head's. Pad with fillers.

    Args:
        table: From ``make_table``.
        texts: [slots, context length]
        text_lens: [slots]
        drafts: [slots, width]
        longest_text: About the longest text to look a continuation up in; 0 if no request needs one.
    """
    slots, positions, max_drafts, num_head_drafts, min_drafts, num_lookup_drafts = table[:, :_NUM_FIELDS, None].unbind(
        1
    )
    lengths = text_lens[slots]
    columns = torch.arange(drafts.shape[1], device=table.device)
    chosen = drafts[slots[:, 0]]
    is_draft = columns < num_head_drafts
    if longest_text:
        latest = lookups.latest_tokens(texts, slots, lengths, lookups.search_length(longest_text, len(table)))
        chosen = torch.where(is_draft, chosen, lookups.continuations(latest, chosen, num_head_drafts))
        is_draft = columns < num_head_drafts + num_lookup_drafts
    if (paths := table[:, _NUM_FIELDS:]).shape[1] > 1:
        starts = _find_text(paths, texts, slots, positions, lengths - positions)
        chains = paths.gather(1, (starts + columns).clamp_(max=paths.shape[1] - 1))
        is_on_path = ((chains < 0) | (chains >= vocab_size) | (columns >= max_drafts)).cumsum(1) == 0
        is_on_path &= is_on_path.sum(1, keepdim=True) >= min_drafts
        chosen = torch.where(is_on_path[:, :1], chains, chosen)
        is_draft = torch.where(is_on_path[:, :1], is_on_path, is_draft)
    drafts[slots[:, 0]] = torch.where(is_draft & (chosen >= 0) & (chosen < vocab_size), chosen, vocab_size - 1)


def _find_text(paths: Tensor, texts: Tensor, slots: Tensor, positions: Tensor, num_new: Tensor) -> Tensor:
    """Return the index after each text's new tokens in the first path that begins with them, or else after all."""
    indices = torch.arange(paths.shape[1], device=paths.device)
    path_starts = torch.where(paths == _SEPARATOR, indices, 0).cummax(1).values
    depths = indices - path_starts

    expected = texts[slots, (positions + depths - 1).clamp_(0, texts.shape[1] - 1)]
    num_wrong = (paths != expected).cumsum(1)
    is_text = (num_wrong == num_wrong.gather(1, path_starts)) & (depths == num_new)
    return torch.where(is_text, indices, paths.shape[1] - 1).amin(1, keepdim=True) + 1  # the last is a separator
