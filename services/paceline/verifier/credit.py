"""A session's permission to decode on without a task for every round (docs/design/protocol.md)."""

from paceline.common.types.messages import MAX_CREDIT, VerifyTask


class Credit:
    """Granted by the task that starts a round, and replaced by the next such task."""

    __slots__ = ("first_round", "last_round", "max_head_drafts", "max_lookup_drafts", "round_spans")

    def __init__(self, task: VerifyTask) -> None:
        self.first_round = task.fence.round_id
        self._grant(task)

    def update(self, task: VerifyTask) -> bool:
        """Apply an update, or return False if it belongs to an earlier task."""
        if task.fence.round_id < self.first_round:
            return False
        self._grant(task)
        return True

    def end(self) -> None:
        """Allow no round after the pending one."""
        self.last_round = self.first_round

    def _grant(self, task: VerifyTask) -> None:
        self.last_round = task.fence.round_id + min(task.credit, MAX_CREDIT) - 1
        self.round_spans = task.round_spans
        self.max_head_drafts = task.max_head_drafts
        self.max_lookup_drafts = task.max_lookup_drafts
