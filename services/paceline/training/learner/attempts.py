"""Counts a cycle's failures, and spaces out its retries.

The count is kept in the run's folder, because a container that runs out of memory loses the learner with its cycle.
"""

from contextlib import suppress

from paceline.training.learner.run import Run, RunRecord, remove

_FIRST_RETRY_S, _MAX_RETRY_S = 2.0, 600.0
_FAILURES_PER_RESET = 3


class _Record(RunRecord):
    file_name = "attempts.json"

    is_running: bool = False
    num_failures: int = 0
    retry_at: float = 0.0  # Unix time
    failure: str = ""


class Attempts:
    def __init__(self, run: Run, now: float) -> None:
        self.run = run
        self._record = _Record.read(run.path) or _Record()
        if self._record.is_running:
            self.failed("together with the learner, perhaps for lack of memory,", now)

    def reason_to_wait(self, now: float) -> str:
        return self._record.failure if now < self._record.retry_at else ""

    def started(self) -> None:
        self._change(is_running=True)

    def stopped(self) -> None:
        """The learner ended the attempt on purpose."""
        self._change(is_running=False)

    def failed(self, how: str, now: float) -> None:
        num_failures = self._record.num_failures + 1
        self._change(
            is_running=False,
            num_failures=num_failures,
            retry_at=now + min(_MAX_RETRY_S, _FIRST_RETRY_S * 2 ** min(num_failures - 1, 16)),
            failure=f"the cycle failed {how} and will be retried: {self.run.progress()}",
        )
        if num_failures % _FAILURES_PER_RESET == 0:  # what it resumes from may be damaged
            self.run.discard_training()
            remove(self.run.cache)

    def _change(self, **fields: object) -> None:
        self._record = self._record.model_copy(update=fields)
        with suppress(OSError):  # on a full disk the count must still reach the reset, which frees space
            self._record.write(self.run.path)
