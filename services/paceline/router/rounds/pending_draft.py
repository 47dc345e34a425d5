"""A request's outstanding call to its draft worker.

After a missed deadline, rounds still request drafts but do not wait until a reply is on time again. A worker that is
slow for all requests is handled by its circuit breaker (``runtime.breaker``).
"""

from __future__ import annotations

from paceline.types.messages import Fence


class PendingDraft:
    """Times are seconds on the caller's clock."""

    __slots__ = ("_fence", "deadline", "max_tokens", "on_time", "started_at")

    def __init__(self) -> None:
        self.started_at = self.deadline = 0.0
        self.max_tokens = 0  # of the last call
        self.on_time = True  # whether the last call met its deadline
        self._fence: Fence | None = None

    def may_start(self, now: float) -> bool:
        """A late worker gets one call at a time."""
        return self.on_time or not self.is_outstanding(now)

    def is_outstanding(self, now: float) -> bool:
        return self._fence is not None and now < self.deadline

    def start(self, fence: Fence, now: float, timeout_s: float) -> None:
        """Start a call, abandoning any earlier one."""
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
