"""A session's permission to decode on without a task for every round (docs/design/protocol.md)."""

from __future__ import annotations

from paceline.types.messages import MAX_CREDIT, Trace, VerifyTask, round_trace

LAG_DIVISOR = 4  # routers renew at half the credit, so one that leaves a quarter has fallen behind


class Credit:
    """Granted by the task that starts a round, and replaced by the next such task."""

    __slots__ = (
        "_first_round",
        "_round_spans",
        "lag_round",
        "last_round",
        "max_head_drafts",
        "max_merged_rounds",
    )

    def __init__(self, task: VerifyTask) -> None:
        self._first_round = task.fence.round_id
        self._grant(task)

    def update(self, task: VerifyTask) -> bool:
        """Apply an update, or return False if it belongs to an earlier task."""
        if task.fence.round_id < self._first_round:
            return False
        self._grant(task)
        return True

    def next_trace(self, trace: Trace) -> Trace:
        return round_trace(trace, 1) if self._round_spans else trace

    def _grant(self, task: VerifyTask) -> None:
        rounds = min(task.credit, MAX_CREDIT)
        self.last_round = task.fence.round_id + rounds - 1
        self.lag_round = self.last_round - rounds // LAG_DIVISOR
        self._round_spans = task.round_spans
        self.max_merged_rounds = task.max_merged_rounds
        self.max_head_drafts = task.max_head_drafts
