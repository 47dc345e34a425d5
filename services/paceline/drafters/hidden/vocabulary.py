"""The draft vocabulary: the subset of target tokens that a drafter can propose.

Checkpoints store it as EAGLE-3 and ``speculators`` do: ``d2t[i]`` is draft token i's target id minus i, and ``t2d[t]``
is whether target token t is included.
"""

import torch
from torch import Tensor

from paceline.common.types.errors import InvalidRequest


class DraftVocabulary:
    def __init__(self, target_ids: Tensor, vocab_size: int) -> None:
        ids = target_ids.to(torch.long)
        if not len(ids) or int(ids[0]) < 0 or int(ids[-1]) >= vocab_size or bool((ids[1:] <= ids[:-1]).any()):
            raise InvalidRequest("d2t", expected=f"ascending token ids below {vocab_size}", got=ids[:8].tolist())
        self.target_ids = ids  # [Vd], indexed by draft id
        self.draft_ids = torch.full((vocab_size,), -1, dtype=torch.long)  # [V], indexed by target id; -1 if excluded
        self.draft_ids[ids] = torch.arange(len(ids))

    @property
    def size(self) -> int:
        return len(self.target_ids)

    @classmethod
    def full(cls, vocab_size: int) -> DraftVocabulary:
        return cls(torch.arange(vocab_size), vocab_size)

    @classmethod
    def by_frequency(cls, counts: Tensor, size: int) -> DraftVocabulary:
        """Select the ``size`` most frequent tokens from counts [V]. Ties go to the lower id."""
        if not 1 <= size <= len(counts):
            raise InvalidRequest("draft_vocab_size", expected=f"1 to {len(counts)}", got=size)
        order = torch.argsort(counts, descending=True, stable=True)[:size]
        return cls(order.sort().values, len(counts))

    @classmethod
    def from_d2t(cls, d2t: Tensor, vocab_size: int) -> DraftVocabulary:
        return cls(d2t.to(torch.long) + torch.arange(len(d2t)), vocab_size)

    def d2t(self) -> Tensor:
        return self.target_ids - torch.arange(self.size)

    def t2d(self) -> Tensor:
        return self.draft_ids >= 0
