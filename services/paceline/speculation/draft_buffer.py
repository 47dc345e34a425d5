"""A session's latest tree of drafts, from which each round takes the best chain that continues the text.

Chains are chosen between two steps, while the engine is idle. Paths therefore stay packed, except for the drafts.
"""

from collections.abc import Sequence
from functools import lru_cache
from itertools import repeat
from struct import Struct
from typing import NamedTuple

from paceline.common.types.draft_tree import (
    FRACTIONS,
    MAX_PATH_TOKENS,
    TOKEN_BYTES,
    Trees,
    find_path,
)
from paceline.common.types.messages import NO_PROPOSER, Proposer
from paceline.common.types.params import MAX_DRAFT_TOKENS
from paceline.common.types.static_frozen import static_frozen_dataclass
from paceline.speculation.head import HeadAcceptance

_UNPACK = [Struct(f"{length}I").unpack_from for length in range(MAX_PATH_TOKENS + 1)]


class TreeRow(NamedTuple):
    """A row of ``Trees``: one proposer's paths for a session."""

    tree_id: int = 0
    position: int = 0
    proposer: Proposer = NO_PROPOSER
    max_draft_tokens: int = 0
    tokens: bytes = b""
    confidences: bytes = b""
    row_costs: bytes = b""
    draft_step_us: int = 0


@static_frozen_dataclass(frozen=True, slots=True)
class Chain:
    drafts: tuple[int, ...]
    confidences: bytes  # a packed fraction for each
    row: TreeRow


NO_CHAIN = Chain((), b"", TreeRow())


def rows_by_lease(trees: Trees) -> dict[tuple[str, int], list[TreeRow]]:
    """Return each tree under its session id and lease epoch."""
    fields = zip(
        trees.ids,
        trees.positions,
        trees.proposers,
        trees.max_draft_tokens,
        trees.tokens,
        trees.confidences,
        trees.row_costs,
        repeat(trees.draft_step_us),
    )
    grouped: dict[tuple[str, int], list[TreeRow]] = {}
    for session_id, lease_epoch, values in zip(trees.session_ids, trees.lease_epochs, fields, strict=True):
        grouped.setdefault((session_id, lease_epoch), []).append(tuple.__new__(TreeRow, values))
    return grouped


class DraftBuffer:
    """``chain`` may run in an engine's thread while the tree is replaced in another, so it reads the tree once."""

    __slots__ = ("_exhausted", "_vocab_size", "head", "max_drafts", "rows")

    def __init__(self, *, max_drafts: int, vocab_size: int) -> None:
        self.head: HeadAcceptance | None = None  # set while a head drafts the rounds that have no chain
        self.max_drafts = min(max_drafts, MAX_DRAFT_TOKENS)
        self._vocab_size = vocab_size
        self.rows: Sequence[TreeRow] = (NO_CHAIN.row,)
        self._exhausted: Sequence[TreeRow] = self.rows  # the text has left all of their paths

    def replace_rows(self, rows: Sequence[TreeRow]) -> None:
        if rows[0].tree_id >= self.rows[0].tree_id:
            self.rows = rows

    def is_recent(self, text_len: int) -> bool:
        """Whether a drafter has found something lately, so that another tree may be on its way."""
        row = self.rows[0]
        return bool(row.tokens) and 0 <= text_len - row.position < MAX_DRAFT_TOKENS

    def continuations(self, text: Sequence[int]) -> list[Chain]:
        """Return each proposer's whole path after ``text``, whatever it costs. The chains have only confidences."""
        rows = self.rows
        if rows is self._exhausted or not 0 <= len(text) - rows[0].position < MAX_PATH_TOKENS:
            return []
        committed = text[rows[0].position :]
        spans = [find_path(row.tokens, committed) for row in rows]
        chains = [
            Chain((), row.confidences[start:end], row)
            for row, (start, end) in zip(rows, spans, strict=True)
            if start < end
        ]
        if not chains:
            self._exhausted = rows
        return chains

    def loses_to_head(self, confidences: bytes) -> bool:
        head = self.head
        return head is not None and head.beats([FRACTIONS[value] for value in confidences])

    def chain(self, text: Sequence[int], sampled: Sequence[int] = (), limit: int = MAX_PATH_TOKENS) -> Chain:
        """Return up to ``limit`` drafts for the round after ``text`` and the ``sampled`` tokens, which it lacks.

        The chain has the highest expected gain by the rule of ``Prices.best_prefix``, among those that beat any head.
        """
        rows = self.rows
        if rows is self._exhausted:
            return NO_CHAIN
        position = rows[0].position
        if not 0 <= len(text) - position < MAX_PATH_TOKENS:
            return NO_CHAIN
        committed = [*text[position:], *sampled]
        best = NO_CHAIN
        best_gain = -1.0
        is_exhausted = True
        for row in rows:
            start, end = find_path(row.tokens, committed)
            if start == end:
                continue
            is_exhausted = False
            confidences = row.confidences[start:end][: min(row.max_draft_tokens, self.max_drafts, limit)]
            costs = _unpack_costs(row.row_costs)
            length = 0
            survival = 1.0
            gain = path_gain = 0.0
            for depth, confidence in enumerate(confidences):
                survival *= FRACTIONS[confidence]
                gain += survival - costs[depth]
                if gain >= path_gain:
                    length = depth + 1
                    path_gain = gain
            if length and path_gain > best_gain and not self.loses_to_head(confidences[:length]):
                drafts = _UNPACK[length](row.tokens, TOKEN_BYTES * start)
                if max(drafts) < self._vocab_size:
                    best = Chain(drafts, confidences[:length], row)
                    best_gain = path_gain
        if is_exhausted:
            self._exhausted = rows
        return best


@lru_cache(maxsize=256)  # the trees of one verifier share their costs
def _unpack_costs(row_costs: bytes) -> list[float]:
    """Return the cost in tokens of each successive draft."""
    return [FRACTIONS[cost] for cost in row_costs.ljust(MAX_PATH_TOKENS, row_costs[-1:] or b"\0")]
