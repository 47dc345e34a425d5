"""A session's permission to decode on without a task for every round (docs/design/protocol.md)."""

from __future__ import annotations

from collections.abc import Sequence

from paceline.speculation.late_draft import LateDraft
from paceline.types.messages import EMPTY_PROPOSAL, MAX_CREDIT, Fence, Proposal, Trace, VerifyTask, round_trace

LAG_DIVISOR = 4  # routers renew at half the credit, so one that leaves a quarter has fallen behind


class Credit:
    """Granted by the task that starts a round, and replaced by the next such task."""

    __slots__ = (
        "_first_round",
        "_round_spans",
        "lag_round",
        "last_round",
        "late_draft",
        "max_head_drafts",
        "max_merged_rounds",
    )

    def __init__(self, task: VerifyTask) -> None:
        self._first_round = task.fence.round_id
        self.late_draft: LateDraft | None = None
        self._grant(task)

    def update(self, task: VerifyTask) -> bool:
        """Apply an update, or return False if it belongs to an earlier task."""
        if task.fence.round_id < self._first_round:
            return False
        self._grant(task)
        if task.proposal.tokens:
            self.late_draft = LateDraft(task.fence.base_len, task.proposal)
        return True

    def next_trace(self, trace: Trace) -> Trace:
        return round_trace(trace, 1) if self._round_spans else trace

    def drafts_after(self, text: Sequence[int]) -> Proposal:
        """Return the late drafts that still continue ``text``."""
        proposal = EMPTY_PROPOSAL if self.late_draft is None else self.late_draft.remainder(text)
        if not proposal.tokens:
            self.late_draft = None
        return proposal

    def task(self, fence: Fence, trace: Trace, text: Sequence[int]) -> VerifyTask:
        return VerifyTask(fence, self.drafts_after(text), trace, trimmable=True)

    def _grant(self, task: VerifyTask) -> None:
        rounds = min(task.credit, MAX_CREDIT)
        self.last_round = task.fence.round_id + rounds - 1
        self.lag_round = self.last_round - rounds // LAG_DIVISOR
        self._round_spans = task.round_spans
        self.max_merged_rounds = task.max_merged_rounds
        self.max_head_drafts = task.max_head_drafts
