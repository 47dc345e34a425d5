"""The owner of a session's drafts in flight, from their request until they are verified or the text has passed them."""

import math
from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from paceline.common.types.draft_tree import MAX_PATH_TOKENS, Trees, first_path
from paceline.common.types.facts import LateDraftScore
from paceline.common.types.messages import EMPTY_PROPOSAL, Proposal, Proposer, Verdict
from paceline.router.rounds.sessions.lease import Lease
from paceline.router.rounds.sessions.pending_draft import PendingDraft
from paceline.speculation.controller import Mode
from paceline.speculation.mode_choice import ModeChoice

COPYING_ROUNDS = 4  # for which a session counts as copying, at its start and after a round with drafts from a tree
MAX_TREE_ORIGINS = 256  # reached only if the draft lease changes this often while a verdict is on its way


class TreeOrigin(NamedTuple):
    """The draft lease of a session's trees from ``first_id`` on."""

    first_id: int
    lease: Lease
    max_draft_tokens: dict[Proposer, int]  # the highest limit that each of their proposers had


class SampledPath(NamedTuple):
    """The first path of a tree. Wrong paths are never verified, so only comparing it with the output reveals them."""

    drafter: str
    position: int
    tokens: Sequence[int]

    def score(self, text: Sequence[int]) -> LateDraftScore | None:
        """Return None while the text is still within it."""
        committed = text[self.position : self.position + len(self.tokens)]
        for index, token in enumerate(committed):
            if token != self.tokens[index]:
                return LateDraftScore(self.drafter, index, is_refuted=True)
        if len(committed) < len(self.tokens):
            return None
        return LateDraftScore(self.drafter, len(self.tokens), is_refuted=False)


class DraftSlot:
    """The router's draft state for one session: its pending request, its proposal, and the origins of its trees."""

    def __init__(self) -> None:
        self.call = PendingDraft()
        self.choice: ModeChoice | None = None  # None with a fixed K, and until its first round with new workers
        self.mode: Mode | None = None  # the last that it took from its choice
        self.waits = False  # the session's rounds wait for drafts, so it gets no credit
        self.batch_share = 1.0  # of the sessions in its last batch with drafts, those that requested any
        self.ahead_since_round = 0  # when drafting ahead began under the current limits; 0 while it is off
        self.renew_ahead_at = 0.0
        self.opens_at_len = math.inf  # of the text, if its opening on a draft worker is deferred
        self.copying_until_round = 0
        self._held_from = 0  # the position of the first commit that the draft worker has not been sent
        self.sample: SampledPath | None = None
        self._has_standing_request = False  # on the draft worker, which learns of its end only from the next task
        self._origins: deque[TreeOrigin] = deque(maxlen=MAX_TREE_ORIGINS)  # newest first
        self._last_tree_id = 0
        self._tree_end = 0  # the text length at which every path of the last tree is passed
        self.draft_step_us = 0  # as in the last tree
        self.begin_round()

    def follow(self, choice: ModeChoice | None) -> None:
        self.choice = choice
        self.mode = choice.mode if choice else None

    # The current round --------------------------------------------------------------------------------------------

    def begin_round(self) -> None:
        self.proposal = EMPTY_PROPOSAL
        self.is_awaited = False
        self.is_scored = False  # its verdict tells what waiting for the current drafter gains
        self.is_missed = False
        self.prefill_s = 0.0  # the part of its wait that went to the draft model's prefills

    def set_waiting(self, waits: bool) -> None:
        self.waits = waits

    def await_proposal(self) -> None:
        self.is_awaited = True
        self.is_scored = True

    def fill(self, proposal: Proposal, prefill_s: float) -> None:
        self.proposal = proposal
        self.prefill_s = prefill_s

    def miss_deadline(self) -> None:
        self.is_missed = True
        self.call.time_out()

    def dispatch(self, batch_share: float) -> None:
        if self.is_awaited:
            self.batch_share = batch_share

    # Trees --------------------------------------------------------------------------------------------------------

    def draft_ahead(self, round_id: int, renew_at: float) -> None:
        self.ahead_since_round = self.ahead_since_round or round_id
        self.renew_ahead_at = renew_at
        self._has_standing_request = True

    def stop_drafting_ahead(self) -> None:
        if self.ahead_since_round:
            self.call.abandon()  # its empty reply is no proposal
        self.ahead_since_round = 0
        self.renew_ahead_at = 0.0
        self._held_from = 0

    def defer_opening(self, text_len: int | None) -> None:
        self.opens_at_len = math.inf if text_len is None else text_len

    def hold_commits(self, position: int) -> None:
        self._held_from = self._held_from or position

    def release_commits(self) -> int:
        """Return the position of the first that was held, or 0."""
        position, self._held_from = self._held_from, 0
        return position

    def record_copying(self, round_id: int) -> None:
        self.copying_until_round = round_id + COPYING_ROUNDS

    def end_standing_request(self) -> bool:
        """Return whether the draft worker still has one."""
        self.stop_drafting_ahead()
        had_request = self._has_standing_request
        self._has_standing_request = False
        return had_request

    def has_tree(self, text_len: int) -> bool:
        return text_len < self._tree_end

    def record_paths(self, trees: Trees, row: int, tree_id: int, lease: Lease) -> None:
        if not self._origins or self._origins[0].lease is not lease:
            self._origins.appendleft(TreeOrigin(tree_id, lease, {}))
        limits = self._origins[0].max_draft_tokens
        if trees.max_draft_tokens[row] > limits.get(trees.proposers[row], 0):
            limits[trees.proposers[row]] = trees.max_draft_tokens[row]
        self._last_tree_id = tree_id
        self._tree_end = trees.positions[row] + MAX_PATH_TOKENS
        self.draft_step_us = trees.draft_step_us

    def lease_of_tree(self, verdict: Verdict) -> Lease | None:
        """Return the lease under which a verdict's drafts were made, or None if no such drafts were sent."""
        for first_id, lease, limits in self._origins:
            if first_id <= verdict.tree_id <= self._last_tree_id:
                return lease if verdict.verify_len <= limits.get(verdict.proposer, 0) else None
        return None

    def keep_sample(self, trees: Trees, row: int) -> None:
        if self.sample is None and (tokens := first_path(trees.tokens[row])):
            self.sample = SampledPath(trees.proposers[row][0], trees.positions[row], tokens)

    def score_sample(self, text: Sequence[int]) -> LateDraftScore | None:
        score = self.sample.score(text) if self.sample else None
        if score is not None:
            self.sample = None
        return score

    # Withdrawal ---------------------------------------------------------------------------------------------------

    def withdraw(self) -> None:
        """Disown the drafts in flight. The origins of trees remain, to attribute the verdicts on their way."""
        self.stop_drafting_ahead()
        self.sample = None
        self.follow(None)

    def end_lease(self) -> None:
        self.withdraw()
        self._has_standing_request = False
        self.call = PendingDraft()
        self.is_scored = False
