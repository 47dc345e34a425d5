"""The trees that a draft model grows for all sessions, while their texts advance through them.

    text ─┬─ the ── cat ─┬─ sat ── down      branch 1: the model's first choices
          │              ╰─ ran ── off       branch 3
          ╰─ a ──── dog                      branch 2: a runner-up, and then first choices

Each branch is one sequence in the KV cache. Forking within a page would copy it, so a new branch reuses the sequence of
a refuted one instead: that is rolled back to where it left the text, and catches up within its first step.

A node's *surprise* is the negative logarithm of the probability that the text reaches it.
"""

import math
from collections import defaultdict
from typing import NamedTuple

import numpy as np

from paceline.common.types.draft_tree import FRACTIONS, SEPARATOR, TOKEN_BYTES
from paceline.drafters.ahead.branch_table import ONE, ZERO, BranchTable, buckets_of, cells_of
from paceline.engine.chains import ChainBatch, Chains, Floats, Ints, ranges
from paceline.engine.interface import DraftSequence, ForkingEngine
from paceline.engine.kv_cache.sizes import PAGE
from paceline.speculation.length import LEVEL_EDGES, NUM_LEVELS, DraftLength

MAX_DEPTH = 32
MAX_SPARE_LAG = PAGE  # tokens; a fork of whole pages would catch up sooner
MAX_PRIVATE_TOKENS = 4 * PAGE  # a spare with a longer copy of the text is freed
_LEVEL_EDGES = np.array(LEVEL_EDGES)
_SEPARATOR = int.from_bytes(SEPARATOR)
_PACKED_ONE = len(FRACTIONS) - 1
_CERTAIN = np.array(1 + 1e-9)  # slightly more, which avoids a division by zero


class Cutoffs(NamedTuple):
    max_surprise: float  # less likely nodes are not extended
    min_branch_probability: float  # of a runner-up, once the text has reached its parent
    branch_penalty: float  # added to a runner-up's surprise, since its first step takes several rows


CPU_CUTOFFS = Cutoffs(-math.log(0.02), 0.05, 0.5)
DEVICE_CUTOFFS = Cutoffs(-math.log(0.005), 0.02, 0.0)  # further rows cost a GPU almost nothing


class _RunnersUp:
    """The tokens at which new branches could begin, as columns."""

    def __init__(self) -> None:
        self.parents = self.positions = self.tokens = np.zeros(0, np.int64)
        self.surprises = np.zeros(0)

    def add(self, parents: Ints, positions: Ints, tokens: Ints, surprises: Floats) -> None:
        self.parents = np.concatenate((self.parents, parents))
        self.positions = np.concatenate((self.positions, positions))
        self.tokens = np.concatenate((self.tokens, tokens))
        self.surprises = np.concatenate((self.surprises, surprises))

    def prune(self, table: BranchTable) -> None:
        """Drop those that are refuted, or passed by the text."""
        if len(self.parents):
            kept = table.is_live[self.parents] & (self.positions >= table.text_len[table.tree[self.parents]])
            self.parents = self.parents[kept]
            self.positions = self.positions[kept]
            self.tokens = self.tokens[kept]
            self.surprises = self.surprises[kept]


class Forest:
    """Each pass: ``commit``, ``choose``, ``batch``, run the model, and ``extend``. Positions are the engine's.

    Args:
        max_lag: the most tokens by which a session's own sequence may fall behind, and the longest commit.
    """

    def __init__(self, engine: ForkingEngine, max_lag: int, cutoffs: Cutoffs) -> None:
        self.max_lag = max_lag
        self.num_branches = 0  # begun so far
        self.num_removed = 0  # trees so far
        self._cutoffs = cutoffs
        self._table = BranchTable(engine)
        self._runners_up = _RunnersUp()
        self._ends: dict[int, frozenset[int]] = {}  # by tree
        self._all_ends: set[int] = set()
        self._out_of_room: set[int] = set()  # trees with a branch that has stopped for lack of KV pages

    def plant(
        self, sequence: DraftSequence, last_page: list[int], *, ends: frozenset[int], max_len: int, max_branches: int
    ) -> int:
        """Return a new tree for the text that ends with the sequence's pending tokens. ``calibrate`` it next.

        Args:
            last_page: the tokens before the pending ones, which forks may have to compute again.
        """
        table = self._table
        tree = table.add(sequence)
        text_len = sequence.start + len(sequence.pending)
        known = last_page + sequence.pending
        table.tokens[cells_of(np.array(tree), np.arange(text_len - len(known), text_len))] = known
        table.text_len[tree] = text_len
        table.max_len[tree] = max_len
        table.max_branches[tree] = max_branches
        self._ends[tree] = ends
        self._all_ends |= ends
        self._restart(np.array([tree]))
        return tree

    def remove(self, tree: int) -> int:
        """Free a calibrated tree's forks, and return how much of the text the session's own sequence has computed."""
        table = self._table
        table.remove(((table.tree == tree) & table.is_used).nonzero()[0])
        self._runners_up.prune(table)
        self._out_of_room.discard(tree)
        self.num_removed += 1
        del self._ends[tree]
        self._all_ends = set().union(*self._ends.values())
        return int(min(table.num_computed[tree], table.text_len[tree]))

    def calibrate(self, tree: int, length: DraftLength) -> None:
        """Report how a tree's drafts have fared, and adopt the resulting acceptance rates."""
        table = self._table
        buckets = slice(tree * NUM_LEVELS, (tree + 1) * NUM_LEVELS)
        length.observe_counts(table.num_judged[buckets].tolist(), table.num_rejected[buckets].tolist())
        table.num_judged[buckets] = table.num_rejected[buckets] = 0
        table.acceptance[buckets] = length.acceptance_by_level()

    def trees_of(self, rows: Ints) -> list[int]:
        trees: list[int] = self._table.tree[rows].tolist()
        return trees

    def drafts_of(self, row: int) -> list[int]:
        table = self._table
        positions = np.arange(table.text_len[table.tree[row]], table.end[row])
        drafts: list[int] = table.tokens[cells_of(np.array(row), positions)].tolist()
        return drafts

    def commit(self, trees: Ints, counts: Ints, tokens: Ints) -> set[int]:
        """Advance the texts, and refute the branches that they leave or overtake. Return the trees to plant anew."""
        table = self._table
        count_by_tree = np.zeros(len(table.tree), np.int64)
        offset_by_tree = count_by_tree.copy()
        count_by_tree[trees] = counts
        new_lens = table.text_len[trees] + counts
        offset_by_tree[trees] = np.add.accumulate(counts) - new_lens

        # One cell for each row and each token that is committed to its tree.
        (used,) = table.is_used.nonzero()
        text_lens = table.text_len[table.tree]
        num_cells = count_by_tree[table.tree[used]]
        rows = used.repeat(num_cells)
        owners = table.tree[rows]
        positions = ranges(text_lens[used], num_cells)
        cells = cells_of(rows, positions)
        committed = tokens[offset_by_tree[owners] + positions]
        is_wrong = (table.tokens[cells] != committed) | (positions >= table.end[rows])
        table.tokens[cells] = committed
        refuted = rows[is_wrong]
        last_judged = table.end - ONE
        np.minimum.at(last_judged, refuted, positions[is_wrong])

        is_trunk = table.is_live & (table.fork_position < text_lens)
        is_judged = is_trunk[rows] & (positions <= last_judged[rows])
        buckets = buckets_of(owners, table.levels[cells])
        np.add.at(table.num_judged, buckets[is_judged], ONE)
        table.num_rejected[buckets[is_judged & is_wrong]] += ONE

        table.num_computed = np.minimum(table.num_computed, last_judged)
        table.is_live[refuted] = False
        table.text_len[trees] = new_lens
        self._runners_up.prune(table)
        if len(refuted):
            self._restart(trees[self._count_branches()[trees] == ZERO])
        behind = trees[new_lens - table.num_computed[trees] > self.max_lag]
        return self._out_of_room.union(behind.tolist())

    def choose(self, max_branches: int, max_tokens: int, *, may_branch: bool) -> Ints:
        """Return the rows of the likeliest nodes in all trees, with at most ``max_tokens`` pending tokens."""
        table = self._table
        text_lens = table.text_len[table.tree]
        origins = table.surprises[cells_of(np.arange(len(text_lens)), text_lens - ONE)]
        (tips,) = (table.is_live & (table.end < table.max_end) & (table.end < text_lens + MAX_DEPTH)).nonzero()
        surprises = table.surprises[cells_of(tips, table.end[tips] - ONE)] - origins[tips]
        if may_branch:
            parents = self._runners_up.parents
            others = self._runners_up.surprises - origins[parents] + self._cutoffs.branch_penalty
            is_full = self._count_branches() >= table.max_branches
            others[is_full[table.tree[parents]]] = math.inf
            surprises = np.concatenate((surprises, others))
        best = surprises.argsort(kind="stable")[:max_branches]
        best = best[surprises[best] <= self._cutoffs.max_surprise]
        is_tip = best < len(tips)
        rows = tips[best[is_tip]]
        counts = table.end[rows] - table.num_computed[rows]
        num_tokens = sum(counts.tolist())
        if num_tokens > max_tokens:
            return rows[counts.cumsum() <= max_tokens]
        if len(rows) == len(best):
            return rows
        return np.concatenate((rows, self._branch_off(best[~is_tip] - len(tips), max_tokens - num_tokens)))

    def batch(self, rows: Ints, num_steps: int, num_runners_up: int) -> tuple[Ints, ChainBatch]:
        """Return those of the rows that fit into the KV cache, and the model's input for them."""
        table = self._table
        ends = table.end[rows]
        lengths = np.minimum(table.max_end[rows] - ends, num_steps)
        if refused := table.reserve(rows, ends + lengths - ONE):
            self._out_of_room.update(self.trees_of(rows[refused]))
            table.max_end[rows[refused]] = 0
            rows, ends, lengths = (np.delete(column, refused) for column in (rows, ends, lengths))
        starts = table.num_computed[rows]
        counts = ends - starts
        pending = table.tokens[cells_of(rows.repeat(counts), ranges(starts, counts))]
        sequences = [table.sequences[row] for row in rows.tolist()]
        num_steps = max(lengths.tolist(), default=0)
        return rows, ChainBatch(sequences, starts, counts, pending, lengths, num_steps, num_runners_up)

    def extend(self, rows: Ints, lengths: Ints, chains: Chains) -> None:
        """Append the sampled tokens to their branches, and remember the likely runners-up."""
        table = self._table
        _, num_steps, num_runners_up = chains.odds.shape
        tokens = chains.tokens.ravel()
        confidences = chains.confidences.ravel()
        sampled = tokens.tolist()
        if min(sampled) < 0 or not self._all_ends.isdisjoint(sampled):
            lengths = self._stop_at_ends(rows, lengths, chains.tokens)
        starts = table.end[rows]
        table.end[rows] = ends = starts + lengths
        table.num_computed[rows] = ends - ONE

        # One node for each row and step.
        indices, steps = np.divmod(np.arange(len(tokens)), num_steps)
        parents = rows[indices]
        trees = table.tree[parents]
        positions = starts[indices] + steps
        levels = _LEVEL_EDGES.searchsorted(confidences, "right")
        acceptance = table.acceptance[buckets_of(trees, levels)]
        log_survival = np.add.accumulate(np.log(acceptance).reshape(-1, num_steps), 1).ravel()
        surprises = table.surprises[cells_of(rows, starts - ONE)][indices] - log_survival
        cells = cells_of(parents, positions)
        table.tokens[cells] = tokens
        table.levels[cells] = levels
        table.surprises[cells] = surprises
        if not num_runners_up:
            return

        # Divide the calibrated chance of a rejection among the runners-up, in the model's own proportions.
        (nodes,) = ((positions < ends[indices]) & (positions + ONE < table.max_len[trees])).nonzero()
        rejection = np.zeros(len(tokens))
        rejection[nodes] = _CERTAIN - acceptance[nodes]
        shares = chains.odds.ravel() * (confidences / (_CERTAIN - confidences)).repeat(num_runners_up)
        probabilities = rejection.repeat(num_runners_up) * np.minimum(shares, _CERTAIN)
        (likely,) = (probabilities >= self._cutoffs.min_branch_probability).nonzero()
        nodes = likely // num_runners_up
        surprises = surprises[nodes] + np.log(acceptance[nodes] / probabilities[likely])
        self._runners_up.add(parents[nodes], positions[nodes], chains.runners_up.ravel()[likely], surprises)

    def free_stale_spares(self) -> None:
        table = self._table
        if len(table.sequences) == len(self._ends):  # there are no forks
            return
        is_behind = table.text_len[table.tree] - table.num_computed > MAX_SPARE_LAG
        is_large = table.num_computed - table.num_shared > MAX_PRIVATE_TOKENS
        (rows,) = ((table.is_used ^ table.is_live) & (is_behind | is_large)).nonzero()
        if len(rows):
            table.remove(rows[table.tree[rows] != rows])

    def pack(self) -> dict[int, tuple[bytes, bytes]]:
        """Return the tokens and confidences of each tree's ``Paths``."""
        table = self._table
        (rows,) = table.is_live.nonzero()
        rows = rows[np.lexsort((table.fork_position[rows], table.tree[rows]))]  # each after its parent
        trees = table.tree[rows]
        starts = table.text_len[trees] - ONE  # the separator takes the place of the text's last token
        counts = table.end[rows] - starts
        cells = cells_of(rows.repeat(counts), ranges(starts, counts))
        tokens = table.tokens[cells]
        confidences = table.acceptance[buckets_of(trees.repeat(counts), table.levels[cells])]
        ends = np.add.accumulate(counts)
        separators = ends - counts
        tokens[separators] = _SEPARATOR
        confidences[separators] = 0
        token_bytes = tokens.astype(np.uint32).tobytes()
        confidence_bytes = np.rint(confidences * _PACKED_ONE).astype(np.uint8).tobytes()
        packed = {}
        start = 0
        for tree, end in dict(zip(trees.tolist(), ends.tolist(), strict=True)).items():
            packed[tree] = token_bytes[TOKEN_BYTES * start : TOKEN_BYTES * end], confidence_bytes[start:end]
            start = end
        return packed

    def _count_branches(self) -> Ints:
        table = self._table
        return np.bincount(table.tree[table.is_live], minlength=len(table.tree))

    def _restart(self, trees: Ints) -> None:
        """Begin a trunk at the end of each text, on the session's own sequence."""
        table = self._table
        table.is_live[trees] = True
        table.fork_position[trees] = 0
        table.end[trees] = table.text_len[trees]
        table.max_end[trees] = table.max_len[trees]

    def _branch_off(self, chosen: Ints, max_tokens: int) -> Ints:
        """Begin branches at the chosen runners-up, as far as there is room, and return their rows."""
        table = self._table
        runners_up = self._runners_up
        taken, rows = self._assign_rows(chosen, max_tokens)
        parents = runners_up.parents[taken]
        positions = runners_up.positions[taken]
        table.copy_rings(parents, rows)
        cells = cells_of(rows, positions)  # a runner-up is never verified, so its level does not matter
        table.tokens[cells] = runners_up.tokens[taken]
        table.surprises[cells] = runners_up.surprises[taken]
        table.is_live[rows] = True
        table.fork_position[rows] = positions
        table.end[rows] = positions + ONE
        table.max_end[rows] = table.max_len[table.tree[rows]]
        runners_up.surprises[taken] = math.inf
        self.num_branches += len(rows)
        return rows

    def _assign_rows(self, chosen: Ints, max_tokens: int) -> tuple[Ints, Ints]:
        """Return the runners-up that got a row, and those rows: spares, or else new forks."""
        table = self._table
        runners_up = self._runners_up
        spares = self._spares_by_tree()
        owners = table.tree.tolist()
        num_computed = table.num_computed.tolist()
        room = (table.max_branches - self._count_branches()).tolist()
        columns = chosen, runners_up.parents[chosen], runners_up.positions[chosen], runners_up.tokens[chosen]
        taken = []
        rows = []
        for index, parent, position, token in zip(*[column.tolist() for column in columns], strict=True):
            tree = owners[parent]
            if not room[tree] or token in self._ends[tree]:
                continue
            unused = spares[tree]
            # Whole pages need no copy, and no sequence is rolled back into them.
            start = num_computed[unused[-1]] if unused else (int(table.text_len[tree]) - 1) // PAGE * PAGE
            num_pending = position + 1 - start
            if num_pending > max_tokens:
                continue
            row = unused.pop() if unused else table.fork(parent, start)
            if row is not None:
                taken.append(index)
                rows.append(row)
                room[tree] -= 1
                max_tokens -= num_pending
        return np.array(taken, np.int64), np.array(rows, np.int64)

    def _spares_by_tree(self) -> dict[int, list[int]]:
        """The next to be used comes last: the session's own sequence, which must keep up, and else the longest."""
        table = self._table
        (rows,) = (table.is_used ^ table.is_live).nonzero()
        rows = rows[np.lexsort((table.num_computed[rows], table.tree[rows] == rows))]
        spares = defaultdict(list)
        for row, tree in zip(rows.tolist(), self.trees_of(rows), strict=True):
            spares[tree].append(row)
        return spares

    def _stop_at_ends(self, rows: Ints, lengths: Ints, tokens: Ints) -> Ints:
        """Stop branches after a token that ends the output, or where there is no token. Return the new lengths."""
        kept = lengths.copy()
        for index, (tree, chain) in enumerate(zip(self.trees_of(rows), tokens.tolist(), strict=True)):
            ends = self._ends[tree]
            if ends.isdisjoint(chain) and min(chain) >= 0:
                continue
            for step, token in enumerate(chain[: lengths[index]]):
                if token < 0 or token in ends:
                    kept[index] = step + (token >= 0)
                    self._table.max_end[rows[index]] = 0
                    break
        return kept
