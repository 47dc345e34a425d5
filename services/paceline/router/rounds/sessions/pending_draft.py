"""A request's outstanding call to its draft worker.

After a missed deadline, rounds still request drafts but do not wait until a reply is on time again. A worker that is
slow for all requests is handled by its circuit breaker (``common.runtime.rpc.breaker``).
"""

import math

from paceline.common.types.messages import Fence

SILENCE_S = 1.0  # beyond a deadline; a slow reply costs nothing if no round waits for it, so only silence counts


class PendingDraft:
    """Times are seconds on the caller's clock."""

    __slots__ = ("_fence", "_silence_limit_at", "deadline", "max_tokens", "on_time", "started_at", "unanswered_since")

    def __init__(self) -> None:
        self.started_at = self.deadline = 0.0
        self.max_tokens = 0  # of the last call
        self.on_time = True  # whether the last call met its deadline
        self.unanswered_since = 0.0  # the start of the first call after the last one that ended
        self._silence_limit_at = math.inf
        self._fence: Fence | None = None

    def may_start(self, now: float) -> bool:
        """A late worker gets one call at a time."""
        return self.on_time or not self.is_outstanding(now)

    def is_outstanding(self, now: float) -> bool:
        return self._fence is not None and now < self.deadline

    def is_silent(self, now: float) -> bool:
        """Whether calls have gone unanswered for so long that the worker may be frozen."""
        return self._fence is not None and now > self._silence_limit_at

    def start(self, fence: Fence, now: float, timeout_s: float, max_tokens: int = 0) -> None:
        """Start a call for up to ``max_tokens`` draft tokens, abandoning any earlier one."""
        self.max_tokens = max_tokens
        if self._fence is None:
            self.unanswered_since = now
            self._silence_limit_at = now + timeout_s + SILENCE_S
        self._fence = fence
        self.started_at = now
        self.deadline = now + timeout_s

    def expects(self, fence: Fence) -> bool:
        """Whether a reply belongs to the outstanding call."""
        return fence == self._fence

    def finish(self, now: float, prefill_s: float = 0.0) -> float:
        """End the call with its reply. Returns the seconds it took, without an agreed wait of ``prefill_s``."""
        self._fence = None
        self.on_time = now - prefill_s <= self.deadline
        return now - prefill_s - self.started_at

    def abandon(self) -> None:
        self._fence = None

    def time_out(self) -> None:
        """End the call without a reply."""
        self._fence = None
        self.on_time = False
