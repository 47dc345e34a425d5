"""The arrays that hold the branches of all trees, and the KV sequences behind them.

The arrays are short, so NumPy's cost per call dominates. That is several times lower for flat arrays of one type than
with broadcasting, casts or Python scalars. Tables are therefore flat, and constants are arrays without dimensions.
"""

from itertools import count

import numpy as np

from paceline.engine.chains import Ints
from paceline.engine.interface import DraftSequence, ForkingEngine
from paceline.engine.kv_cache.sizes import PAGE
from paceline.speculation.length import NUM_LEVELS

RING = 128  # positions that a row remembers: more than a branch's lag, a commit and a tree's depth together
ZERO: Ints = np.array(0)
ONE: Ints = np.array(1)
_RING: Ints = np.array(RING)
_RING_MASK: Ints = np.array(RING - 1)
_WHOLE_RING = np.dtype((np.void, 8 * RING))
_NUM_LEVELS: Ints = np.array(NUM_LEVELS)
_INITIAL_ROWS = 16


def cells_of(rows: Ints, positions: Ints) -> Ints:
    return rows * _RING + (positions & _RING_MASK)


def buckets_of(trees: Ints, levels: Ints) -> Ints:
    return trees * _NUM_LEVELS + levels


class BranchTable:
    """Each row is one sequence in the KV cache. Positions are the engine's.

    A tree is known by the row of its session's own sequence; its other rows are forks. A *live* row is a branch that
    continues the text. A *spare* has been refuted, and only holds the text. ``add`` and ``fork`` may move the arrays.
    """

    def __init__(self, engine: ForkingEngine) -> None:
        self._engine = engine
        self._serial = count()
        size = _INITIAL_ROWS
        self._free_rows = list(reversed(range(size)))
        self.sequences: dict[int, DraftSequence] = {}
        self.is_used = np.zeros(size, bool)
        self.is_live = np.zeros(size, bool)
        self.tree = np.zeros(size, np.int64)
        self.fork_position = np.zeros(size, np.int64)  # of its first token that differs from its parent's
        self.end = np.zeros(size, np.int64)  # the position after its last token
        self.max_end = np.zeros(size, np.int64)
        self.num_computed = np.zeros(size, np.int64)
        self.num_reserved = np.zeros(size, np.int64)
        self.num_shared = np.zeros(size, np.int64)  # KV positions that it shares with other sequences
        # By ``cells_of`` a row and a position:
        self.tokens = np.zeros(size * RING, np.int64)
        self.levels = np.zeros(size * RING, np.int64)  # of the model's confidence
        self.surprises = np.zeros(size * RING)  # cumulative, from an arbitrary origin
        # By tree:
        self.text_len = np.zeros(size, np.int64)
        self.max_len = np.zeros(size, np.int64)
        self.max_branches = np.zeros(size, np.int64)
        # By ``buckets_of`` a tree and a level:
        self.acceptance = np.zeros(size * NUM_LEVELS)
        self.num_judged = np.zeros(size * NUM_LEVELS, np.int64)  # tokens since the last calibration
        self.num_rejected = np.zeros(size * NUM_LEVELS, np.int64)

    def add(self, sequence: DraftSequence, tree: int | None = None) -> int:
        """Return the row of a new spare, by default in a tree of its own."""
        if not self._free_rows:
            self._double()
        row = self._free_rows.pop()
        self.sequences[row] = sequence
        self.is_used[row] = True
        self.tree[row] = row if tree is None else tree
        self.num_computed[row] = self.num_shared[row] = sequence.start
        self.num_reserved[row] = 0
        return row

    def fork(self, parent: int, length: int) -> int | None:
        """Return a new spare that shares a row's first ``length`` positions, or None if the KV cache is full."""
        sequence = self.sequences[parent]
        fork_id = f"\0branch {next(self._serial)}"  # cannot collide with a real session id
        if not self._engine.fork(sequence.session_id, fork_id, length, length + 1):
            return None
        fork = DraftSequence(fork_id, sequence.sampling, sequence.prompt_len, sequence.choice, length, [])
        return self.add(fork, self.tree.item(parent))

    def copy_rings(self, sources: Ints, destinations: Ints) -> None:
        for cells in (self.tokens, self.levels, self.surprises):
            rings = cells.view(_WHOLE_RING)
            rings[destinations] = rings[sources]

    def remove(self, rows: Ints) -> None:
        """A session's own sequence keeps its KV pages."""
        for row, tree in zip(rows.tolist(), self.tree[rows].tolist(), strict=True):
            sequence = self.sequences.pop(row)
            if row != tree:
                self._engine.free(sequence.session_id)
            self._free_rows.append(row)
        self.is_used[rows] = self.is_live[rows] = False

    def reserve(self, rows: Ints, lengths: Ints) -> list[int]:
        """Reserve KV space for these lengths, and return the indices of the rows that did not get it."""
        (short,) = (lengths > self.num_reserved[rows]).nonzero()
        refused = []
        for index in short.tolist():
            row = rows.item(index)
            length = min(-(-lengths.item(index) // PAGE) * PAGE, self.max_end.item(row))
            if self._engine.reserve(self.sequences[row].session_id, length):
                self.num_reserved[row] = length
            else:
                refused.append(index)
        return refused

    def _double(self) -> None:
        size = len(self.tree)
        self._free_rows += reversed(range(size, 2 * size))
        for name, column in vars(self).items():
            if isinstance(column, np.ndarray):
                setattr(self, name, np.concatenate((column, np.zeros_like(column))))
