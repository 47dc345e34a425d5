"""The target's most probable draftable tokens at every predicted position.

Probabilities are normalised over the whole vocabulary, so the missing mass belongs to tokens that are improbable or
cannot be drafted. They depend only on the sample and the draft vocabulary. They are computed when a sample is first
read and kept in a file, which saves later epochs and resumed runs the matmul with the full LM head.
"""

from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from paceline.common.files.atomic import PRIVATE_FILE
from paceline.drafters.hidden.vocabulary import DraftVocabulary

_TOP_K = 32
_CHUNK_ROWS = 128


class TargetDistributions:
    """A lazily filled, file-backed table of top tokens and their probabilities.

    Args:
        head: the target's LM head, [V, H].
        lengths: the number of positions in each sample.
        path: the backing file, created if missing. Its contents are not validated, so each vocabulary and list of
            samples needs its own. Appending samples to the list keeps the existing entries valid.
    """

    def __init__(self, head: Tensor, vocabulary: DraftVocabulary, lengths: NDArray[np.int64], path: Path) -> None:
        self._head = head
        self._target_ids = vocabulary.target_ids.to(head.device)
        self._top_k = min(_TOP_K, vocabulary.size)
        self._offsets = np.concatenate(([0], np.cumsum(lengths)))
        entry = np.dtype([("ids", "<i4", (self._top_k,)), ("probs", "<f2", (self._top_k,))])
        path.parent.mkdir(parents=True, exist_ok=True)
        self._entries = _memmap(path, entry, int(self._offsets[-1]))
        self._computed = _memmap(path.with_suffix(".done"), np.dtype("u1"), len(lengths))

    def get(self, index: int, last_hidden: Tensor, first_position: int) -> tuple[Tensor, Tensor]:
        """Return the draft ids and probabilities, both [S, T], of sample ``index`` with final hidden states [S, H].

        Positions before ``first_position`` are never needed and stay zero.
        """
        entries = self._entries[int(self._offsets[index]) : int(self._offsets[index + 1])]
        if not self._computed[index]:
            self._compute(entries, last_hidden, first_position)
            self._computed[index] = 1  # set last, so that a kill cannot leave an incomplete sample marked as computed
        return torch.from_numpy(entries["ids"].astype(np.int64)), torch.from_numpy(entries["probs"].astype(np.float32))

    @torch.no_grad()
    def _compute(self, entries: NDArray[np.void], last_hidden: Tensor, first_position: int) -> None:
        for start in range(first_position, len(last_hidden), _CHUNK_ROWS):
            rows = slice(start, start + _CHUNK_ROWS)
            logits = functional.linear(last_hidden[rows].to(self._head), self._head).float()
            top = logits[:, self._target_ids].topk(self._top_k, dim=1)
            entries["ids"][rows] = top.indices.cpu().numpy()
            entries["probs"][rows] = (top.values - logits.logsumexp(1, keepdim=True)).exp().cpu().numpy()


def _memmap(path: Path, dtype: np.dtype[np.void] | np.dtype[np.uint8], count: int) -> NDArray[np.void]:
    path.touch(PRIVATE_FILE)  # the likeliest tokens spell out the samples
    with path.open("ab") as file:
        file.truncate(count * dtype.itemsize)
    return np.memmap(path, dtype, "r+", shape=(count,))
