"""The tree that a draft model grows for one session, while the text advances through it.

    text ─┬─ the ── cat ─┬─ sat ── down      branch 1: the model's first choices
          │              ╰─ ran ── off       branch 3
          ╰─ a ──── dog                      branch 2: a runner-up, and then first choices

Each branch is one sequence in the KV cache. Forking within a page would copy it, so a new branch reuses the sequence of
a refuted one instead: that is rolled back to where it left the text, and catches up within its first step.

A node's *surprise* is the negative logarithm of the probability that the text reaches it.
"""

from __future__ import annotations

import math
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from heapq import heapify, heappop, heappush
from itertools import count
from typing import NamedTuple

from paceline.drafters.model_drafts import ModelDraft
from paceline.engine.interface import DraftSequence, ForkingEngine
from paceline.engine.kv_cache.sizes import PAGE
from paceline.speculation.length import confidence_level
from paceline.types.draft_tree import join_paths, pack_fractions

MAX_DEPTH = 32
MAX_SURPRISE = -math.log(0.02)  # less likely nodes are not extended
MAX_BRANCH_SURPRISE = -math.log(0.05)  # of a runner-up, once the text has reached its parent
BRANCH_PENALTY = 0.5  # added to its surprise in the frontier, since its first step takes several rows
MAX_SPARE_LAG = PAGE  # tokens; a fork of whole pages would catch up sooner
MAX_PRIVATE_TOKENS = 4 * PAGE  # a spare with a longer copy of the text is freed
_CALIBRATION_INTERVAL = 16  # tokens
_MAX_FRONTIER = 512  # entries, before those that the text has passed are removed


@dataclass(slots=True, eq=False)
class Branch:
    sequence: DraftSequence
    num_shared: int  # KV positions that it shares with other sequences
    num_reserved: int
    tokens: array[int]  # after the text
    levels: bytearray  # of the model's confidence in each token
    surprises: list[float]  # of the text's end, and then of each token
    is_refuted: bool = False


class _RunnerUp(NamedTuple):
    position: int
    token: int


class Branches:
    """Owns the session's sequence and its forks until ``close``. Positions are the engine's.

    Each step: ``commit``, ``take`` any number of times, step the branches' sequences, and ``extend`` each.

    Args:
        run: prepared for the whole text.
        max_len: no branch goes beyond it.
    """

    def __init__(self, engine: ForkingEngine, run: ModelDraft, *, max_len: int, max_branches: int) -> None:
        self.is_out_of_room = False  # a branch has stopped for lack of KV pages
        self._engine = engine
        self._run = run
        self._max_len = max_len
        self._max_branches = max_branches
        self._text = run.computed + run.sequence.pending
        self._branches: list[Branch] = []  # each after its parent
        self._spares: list[Branch] = []  # refuted; their sequences match the text up to their ``start``
        self._frontier: list[tuple[float, int, Branch, _RunnerUp | None]] = []  # a heap; None is the branch's tip
        self._serial = count()
        self._own = run.sequence
        self._calibrate()
        self._spares.append(Branch(self._own, 0, 0, array("I"), bytearray(), []))
        self._plant()

    @property
    def num_skipped(self) -> int:
        return self._run.num_skipped

    @property
    def lag(self) -> int:
        """The tokens that the session's own sequence has yet to compute."""
        return len(self._text) - self._own.start

    def _calibrate(self) -> None:
        """Adopt the current acceptance rates."""
        self._calibrated_len = len(self._text)
        self._acceptance = self._run.state.length.acceptance_by_level()
        self._surprises = [-math.log(rate) for rate in self._acceptance]
        self._has_likely_runners_up = [-math.log(1 - rate) < MAX_BRANCH_SURPRISE for rate in self._acceptance]
        self._confidences = pack_fractions(self._acceptance).ljust(256, b"\0")

    def commit(self, tokens: Sequence[int]) -> None:
        """Advance the text, and drop the branches that it has left or overtaken."""
        self._learn(tokens)
        committed = array("I", tokens)
        depth = len(committed)
        remaining = []
        for branch in self._branches:
            if branch.tokens[:depth] == committed:
                del branch.tokens[:depth], branch.levels[:depth], branch.surprises[:depth]
                remaining.append(branch)
            else:
                self._refute(branch, committed)
        self._branches = remaining
        self._text += tokens
        if self._spares:
            self._sort_spares()
        if not remaining:
            self._plant()
        elif len(self._frontier) > _MAX_FRONTIER:
            self._frontier = [entry for entry in self._frontier if self._is_current(entry[2], entry[3])]
            heapify(self._frontier)

    def next_surprise(self) -> float:
        """Return the surprise of the node that ``take`` would extend, or infinity if none is worth it."""
        frontier = self._frontier
        while frontier:
            surprise, _, branch, runner_up = frontier[0]
            if not self._is_current(branch, runner_up):
                heappop(frontier)
                continue
            surprise -= branch.surprises[0]
            is_too_deep = runner_up is None and len(branch.tokens) >= MAX_DEPTH
            return math.inf if is_too_deep or surprise > MAX_SURPRISE else surprise
        return math.inf

    def take(self, max_rows: int, num_runners_up: int) -> Branch | None:
        """Return the branch at the likeliest node, or None if the step or the KV cache has no room for it."""
        surprise, _, branch, runner_up = self._frontier[0]
        if runner_up is None:
            num_rows = len(branch.sequence.pending)
        else:
            num_computed = self._spares[-1].sequence.start if self._spares else self._num_sharable
            num_rows = runner_up.position + 1 - num_computed
        if num_rows > max_rows:
            return None
        heappop(self._frontier)
        taken = branch if runner_up is None else self._branch_off(branch, runner_up, surprise)
        if taken is None:
            return None
        end = taken.sequence.start + num_rows
        if end > taken.num_reserved and not self._reserve(taken, end):
            return None
        taken.sequence.num_runners_up = num_runners_up if self._max_branches > 1 else 0
        return taken

    def extend(self, branch: Branch) -> None:
        """Add the token that the branch's sequence has just sampled, and remember its runners-up."""
        sequence = branch.sequence
        sequence.start += len(sequence.pending)
        sequence.pending = [sequence.sampled]
        level = confidence_level(sequence.confidence)
        surprise = branch.surprises[-1] + self._surprises[level]
        if sequence.start + 1 < self._max_len:
            if sequence.num_runners_up and self._has_likely_runners_up[level]:
                self._offer_runners_up(branch, 1 - self._acceptance[level])
            if sequence.sampled not in self._run.ends:
                heappush(self._frontier, (surprise, next(self._serial), branch, None))
        branch.tokens.append(sequence.sampled)
        branch.levels.append(level)
        branch.surprises.append(surprise)

    def pack(self) -> tuple[bytes, bytes]:
        """Return the tokens and confidences of ``Paths``."""
        branches = self._branches
        tokens, levels = join_paths([branch.tokens for branch in branches], [branch.levels for branch in branches])
        return tokens, levels.translate(self._confidences)

    def close(self) -> None:
        """Free the forks, and hand the session's own sequence back with the text that it has computed."""
        for branch in (*self._branches, *self._spares):
            if branch.sequence is not self._own:
                self._engine.free(branch.sequence.session_id)
        computed = self._run.computed
        computed.extend(self._text[len(computed) : self._own.start])

    @property
    def _num_sharable(self) -> int:
        """Whole pages need no copy, and no sequence is rolled back into them."""
        return (len(self._text) - 1) // PAGE * PAGE

    def _is_current(self, branch: Branch, runner_up: _RunnerUp | None) -> bool:
        if branch.is_refuted:
            return False
        return runner_up is None or (runner_up.position >= len(self._text) and len(self._branches) < self._max_branches)

    def _learn(self, committed: Sequence[int]) -> None:
        if len(self._text) >= self._calibrated_len + _CALIBRATION_INTERVAL:
            self._calibrate()
        trunk = self._branches[0]
        for drafted, level, token in zip(trunk.tokens, trunk.levels, committed, strict=False):
            self._run.state.length.observe(level, accepted=drafted == token)
            if drafted != token:
                break

    def _offer_runners_up(self, branch: Branch, rejection_rate: float) -> None:
        """Divide the calibrated chance of a rejection among them, in the model's own proportions."""
        sequence = branch.sequence
        if not 0 < sequence.confidence < 1:
            return
        odds_against = 1 / sequence.confidence - 1
        for token, odds in sequence.runners_up:
            probability = rejection_rate * min(1.0, odds / odds_against)
            surprise = -math.log(probability) if probability > 0 else math.inf
            if surprise > MAX_BRANCH_SURPRISE:
                break
            if token not in self._run.ends:
                runner_up = _RunnerUp(sequence.start, token)
                heappush(
                    self._frontier,
                    (branch.surprises[-1] + surprise + BRANCH_PENALTY, next(self._serial), branch, runner_up),
                )

    def _refute(self, branch: Branch, committed: Sequence[int]) -> None:
        num_valid = len(self._text)
        for drafted, token in zip(branch.tokens, committed, strict=False):
            if drafted != token:
                break
            num_valid += 1
        branch.sequence.start = min(branch.sequence.start, num_valid)
        branch.is_refuted = True
        self._spares.append(branch)

    def _sort_spares(self) -> None:
        """Put the next to be used last: the session's own sequence, which must keep up, and else the longest."""
        kept = []
        for spare in self._spares:
            start = spare.sequence.start
            is_useful = len(self._text) - start <= MAX_SPARE_LAG and start - spare.num_shared <= MAX_PRIVATE_TOKENS
            if is_useful or spare.sequence is self._own:
                kept.append(spare)
            else:
                self._engine.free(spare.sequence.session_id)
        self._spares = sorted(kept, key=lambda spare: (spare.sequence is self._own, spare.sequence.start))

    def _plant(self) -> None:
        trunk = self._add_branch(array("I"), bytearray(), [0.0])
        self._frontier = [(0.0, next(self._serial), trunk, None)] if len(self._text) < self._max_len else []

    def _branch_off(self, parent: Branch, runner_up: _RunnerUp, surprise: float) -> Branch | None:
        if not self._spares and not self._fork(parent):
            return None
        depth = runner_up.position - len(self._text)
        tokens = parent.tokens[:depth]
        tokens.append(runner_up.token)
        # A runner-up is never verified, so its level does not matter.
        return self._add_branch(
            tokens, parent.levels[: depth + 1], [*parent.surprises[: depth + 1], surprise - BRANCH_PENALTY]
        )

    def _fork(self, parent: Branch) -> bool:
        own = self._own
        fork_id = f"\0{next(self._serial)} {own.session_id}"  # cannot collide with a real session id
        length = self._num_sharable
        if not self._engine.fork(parent.sequence.session_id, fork_id, length, length + 1):
            return False
        sequence = DraftSequence(fork_id, own.sampling, own.prompt_len, own.choice, length, [])
        self._spares.append(Branch(sequence, length, 0, array("I"), bytearray(), []))
        return True

    def _add_branch(self, tokens: array[int], levels: bytearray, surprises: list[float]) -> Branch:
        spare = self._spares.pop()
        sequence = spare.sequence
        sequence.pending = [*self._text[sequence.start :], *tokens]
        branch = Branch(sequence, spare.num_shared, spare.num_reserved, tokens, levels, surprises)
        self._branches.append(branch)
        return branch

    def _reserve(self, branch: Branch, length: int) -> bool:
        rounded = min(self._max_len, -(-length // PAGE) * PAGE)
        if not self._engine.reserve(branch.sequence.session_id, rounded):
            self.is_out_of_room = True
            return False
        branch.num_reserved = rounded
        return True
