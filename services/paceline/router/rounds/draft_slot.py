"""The owner of a session's drafts in flight, from their request until they are verified or the text has passed them."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from typing import NamedTuple

from paceline.router.rounds.lease import Lease
from paceline.router.rounds.pending_draft import PendingDraft
from paceline.types.draft_tree import FRACTIONS, MAX_PATH_TOKENS
from paceline.types.facts import AheadOutcome, LateDraftScore
from paceline.types.messages import EMPTY_PROPOSAL, Proposal, Verdict

MAX_TREE_ORIGINS = 256  # reached only if the draft lease changes this often while a verdict is on its way


class TreeOrigin(NamedTuple):
    """The draft lease of a session's trees from ``first_id`` on."""

    first_id: int
    lease: Lease


class Probe(NamedTuple):
    """A proposal that no round waited for. Comparing it with the output shows what waiting would have gained."""

    position: int
    proposal: Proposal
    latency_s: float

    def score(self, text: Sequence[int]) -> LateDraftScore | None:
        """Return None while the text is still within it."""
        tokens = self.proposal.tokens
        committed = text[self.position : self.position + len(tokens)]
        for index, token in enumerate(committed):
            if token != tokens[index]:
                return LateDraftScore(self.proposal.drafter, index, is_refuted=True)
        if len(committed) < len(tokens):
            return None
        return LateDraftScore(self.proposal.drafter, len(tokens), is_refuted=False)


class DraftSlot:
    """The router's draft state for one session: its pending request, its proposal, and the trees that it has sent."""

    def __init__(self) -> None:
        self.call = PendingDraft()
        self.waits = False  # the session's rounds wait for drafts, so it gets no credit
        self.batch_share = 1.0  # of the sessions in its last batch with drafts, those that requested any
        self.next_request_round = 0  # the first that may request drafts without waiting for them
        self.ahead_since_round = 0  # when drafting ahead began under the current limits; 0 while it is off
        self.renew_ahead_at = 0.0
        self.probe: Probe | None = None
        self._has_standing_request = False  # on the draft worker, which learns of its end only from the next task
        self._scores: tuple[LateDraftScore, ...] = ()
        self._origins: deque[TreeOrigin] = deque(maxlen=MAX_TREE_ORIGINS)  # oldest first
        self._last_tree_id = 0
        self._tree_end = 0  # the text length at which every path of the last tree is passed
        self.draft_step_us = 0  # as in the last tree
        self.begin_round()

    # The current round --------------------------------------------------------------------------------------------

    def begin_round(self) -> None:
        self.proposal = EMPTY_PROPOSAL
        self.used_tree: TreeOrigin | None = None
        self.is_awaited = False
        self.is_scored = False  # its verdict tells what waiting for the current drafter gains
        self.is_missed = False
        self.prefill_s = 0.0  # the part of its wait that went to the draft model's prefills

    def set_waiting(self, waits: bool) -> None:
        self.waits = waits

    def await_proposal(self) -> None:
        self.is_awaited = True
        self.is_scored = True
        self.probe = None

    def fill(self, proposal: Proposal, prefill_s: float) -> None:
        self.proposal = proposal
        self.prefill_s = prefill_s

    def miss_deadline(self) -> None:
        self.is_missed = True
        self.call.time_out()

    def dispatch(self, batch_share: float) -> None:
        if self.is_awaited:
            self.batch_share = batch_share

    def take_from_tree(self, verdict: Verdict) -> None:
        for origin in self._origins:
            if origin.first_id <= verdict.tree_id <= self._last_tree_id:
                self.used_tree = origin
                confidence = tuple(FRACTIONS[value] for value in verdict.confidences)
                self.proposal = Proposal((0,) * verdict.verify_len, *verdict.proposer, confidence)

    def ahead_outcome(self, text_len: int) -> AheadOutcome | None:
        if not self.ahead_since_round:
            return None
        if self.used_tree is not None:
            return AheadOutcome.HIT
        return AheadOutcome.MISS if self.has_tree(text_len) else AheadOutcome.ABSENT

    @property
    def hidden_us(self) -> int:
        """The drafting time that the round did not have to wait for."""
        return 0 if self.used_tree is None else self.draft_step_us * len(self.proposal.tokens)

    # Trees --------------------------------------------------------------------------------------------------------

    def draft_ahead(self, round_id: int, renew_at: float) -> None:
        self.ahead_since_round = self.ahead_since_round or round_id
        self.renew_ahead_at = renew_at
        self._has_standing_request = True
        self.next_request_round = 0
        self.probe = None

    def stop_drafting_ahead(self) -> None:
        if self.ahead_since_round:
            self.call.abandon()  # its empty reply is no proposal
        self.ahead_since_round = 0
        self.renew_ahead_at = 0.0

    def end_standing_request(self) -> bool:
        """Return whether the draft worker still has one."""
        had_request = self._has_standing_request
        self._has_standing_request = False
        return had_request

    def has_tree(self, text_len: int) -> bool:
        return text_len < self._tree_end

    def record_tree(self, tree_id: int, lease: Lease, position: int, draft_step_us: int) -> None:
        if not self._origins or self._origins[-1].lease is not lease:
            self._origins.append(TreeOrigin(tree_id, lease))
        self._last_tree_id = tree_id
        self._tree_end = position + MAX_PATH_TOKENS
        self.draft_step_us = draft_step_us

    # Probes -------------------------------------------------------------------------------------------------------

    def may_probe(self, round_id: int, now: float) -> bool:
        return round_id >= self.next_request_round and self.probe is None and not self.call.is_outstanding(now)

    def pause_until(self, round_id: int) -> None:
        self.next_request_round = round_id

    def begin_probe(self, probe: Probe) -> None:
        self.probe = probe

    def end_probe(self, score: LateDraftScore) -> None:
        self.probe = None
        if score.num_matching or score.is_refuted:
            self._scores += (score,)

    def take_scores(self) -> tuple[LateDraftScore, ...]:
        scores = self._scores
        self._scores = ()
        return scores

    # Withdrawal ---------------------------------------------------------------------------------------------------

    def withdraw(self) -> None:
        """Disown the drafts in flight. Sent trees remain, to attribute the verdicts that are already on their way."""
        self.stop_drafting_ahead()
        self.probe = None

    def end_lease(self) -> None:
        self.withdraw()
        self._has_standing_request = False
        self.call = PendingDraft()
        self.is_scored = False
