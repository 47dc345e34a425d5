"""A session's failed attempts to run on a worker, which decide where and when it is tried next."""

from paceline.common.types.errors import PacelineError
from paceline.common.types.workers import Side


class Attempts:
    def __init__(self) -> None:
        self.error: PacelineError | None = None  # why it has no verifier
        self.failover = ""  # why it last left a verifier
        self.left_verifier = ""  # that verifier's address
        self.num_reopens = 0  # since the last commit
        self.refused_by: set[str] = set()  # verifiers, since the last commit
        self.failed_on: set[str] = set()  # verifiers on which its own step failed
        self.scheduled: set[Side] = set()  # the sides that have a retry timer
        self.next_migration_at = 0.0
        self._unplaced_since: float | None = None
        self._num_retries: dict[Side, int] = {}

    def record_error(self, error: PacelineError) -> None:
        self.error = error

    def record_failover(self, reason: str, verifier: str) -> None:
        self.failover = reason
        self.left_verifier = verifier

    def count_reopen(self) -> None:
        self.num_reopens += 1

    def count_retry(self, side: Side) -> int:
        """Return the number of earlier retries."""
        earlier = self._num_retries.get(side, 0)
        self._num_retries[side] = earlier + 1
        return earlier

    def begin_grace(self, now: float) -> float:
        """Record that no verifier can run it, and return since when that is so."""
        if self._unplaced_since is None:
            self._unplaced_since = now
        return self._unplaced_since

    def end_grace(self) -> None:
        self._unplaced_since = None

    def postpone_migration(self, until: float) -> None:
        self.next_migration_at = until

    def on_open(self, side: Side) -> None:
        self._num_retries.pop(side, None)
        if side is Side.VERIFIER:
            self.error = None
            self.end_grace()

    def on_commit(self) -> None:
        self.num_reopens = 0
        self.refused_by.clear()
