"""A session's latest tree of drafts, from which each round takes the best chain that continues the text."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from paceline.speculation.pricing import FREE, Prices
from paceline.types.draft_tree import FRACTIONS, DraftTree
from paceline.types.messages import EMPTY_PROPOSAL, Proposal


class Chain(NamedTuple):
    path: Proposal = EMPTY_PROPOSAL  # all that follows the text
    length: int = 0  # the part that is worth verifying in this round
    max_length: int = 0  # in any round
    tree_id: int = 0
    proposer: int = 0

    @property
    def drafts(self) -> tuple[int, ...]:
        return self.path.tokens[: self.length]


NO_CHAIN = Chain()


class DraftBuffer:
    """``reserve`` may run in an engine's thread while ``replace`` runs in another, so each field changes at once."""

    __slots__ = ("_exhausted", "_latest", "_max_drafts", "_reserved", "_vocab_size")

    def __init__(self, *, max_drafts: int, vocab_size: int) -> None:
        self._max_drafts = max_drafts
        self._vocab_size = vocab_size
        self._latest = 0, DraftTree(0)  # with its id
        self._reserved = 0, NO_CHAIN  # with the length of the text that it continues
        self._exhausted: DraftTree | None = None  # the text has left all of its paths

    def replace(self, tree_id: int, tree: DraftTree) -> None:
        if tree_id >= self._latest[0]:
            self._latest = tree_id, tree

    def may_continue(self, text_len: int) -> bool:
        tree = self._latest[1]
        return tree is not self._exhausted and tree.may_continue(text_len)

    def is_growing(self, text_len: int) -> bool:
        """Whether a draft model is extending the tree, so that most rounds will find drafts."""
        tree = self._latest[1]
        return tree.draft_step_us > 0 and tree.may_continue(text_len)

    def chain(self, text: Sequence[int], sampled: Sequence[int] = ()) -> Chain:
        """Return the drafts for the round after ``text`` and the ``sampled`` tokens, which are not yet part of it."""
        text_len, chain = self._reserved
        return chain if text_len == len(text) + len(sampled) else self._best(text, sampled)

    def reserve(self, text: Sequence[int], sampled: Sequence[int] = ()) -> Chain:
        """Choose from the latest tree. ``chain`` repeats this choice even if another tree arrives."""
        chain = self._best(text, sampled)
        self._reserved = len(text) + len(sampled), chain
        return chain

    def _best(self, text: Sequence[int], sampled: Sequence[int]) -> Chain:
        tree_id, tree = self._latest
        if tree is self._exhausted or not tree.may_continue(len(text)):
            return NO_CHAIN
        committed = [*text[tree.position :], *sampled]
        best = NO_CHAIN
        best_gain = -1.0
        is_exhausted = True
        for proposer, paths in enumerate(tree.proposers):
            path = paths.after(committed)
            if not path.tokens:
                continue
            is_exhausted = False
            if max(path.tokens) >= self._vocab_size:
                continue
            max_length = min(paths.max_draft_tokens, self._max_drafts)
            length, gain = _prices(tree.row_costs).best_prefix(path.confidence[:max_length])
            if length and gain > best_gain:
                best = Chain(path, length, max_length, tree_id, proposer)
                best_gain = gain
        if is_exhausted:
            self._exhausted = tree
        return best


@lru_cache(maxsize=256)  # the trees of one verifier share their costs
def _prices(row_costs: bytes) -> Prices:
    """Unpack a tree's costs, whose unit of time is one token."""
    return Prices(1.0, tuple(FRACTIONS[cost] for cost in row_costs)) if row_costs else FREE
