"""The time limit of a request."""

import math
from dataclasses import dataclass

from paceline.common.types.errors import DeadlineExceeded


@dataclass(frozen=True, slots=True)
class Deadline:
    """A request ends at the time ``at``, or once it has made no progress for ``progress_timeout_s``."""

    at: float = math.inf
    progress_timeout_s: float = math.inf

    def expiry(self, progress_at: float) -> float:
        """Return when the request ends unless it makes progress after ``progress_at``."""
        return min(self.at, progress_at + self.progress_timeout_s)

    def timeout_s(self, now: float) -> float:
        """Return the limit of a wait that begins now."""
        return min(self.at - now, self.progress_timeout_s)

    def error(self, now: float) -> DeadlineExceeded:
        if now >= self.at:
            return DeadlineExceeded("the request did not complete before its deadline")
        return DeadlineExceeded(
            f"the request made no progress for {self.progress_timeout_s:g} s (router.progress_timeout_s)"
        )
