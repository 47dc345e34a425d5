"""The time limit of a request. Time is passed in, so this module is deterministic."""

from __future__ import annotations

PROGRESS_TIMEOUT_S = 600.0


class Deadline:
    """A total limit of ``timeout_s``. Without one, the server times the calls, and this only the outages between them.

    Outages may add up to PROGRESS_TIMEOUT_S between two tokens. The time for which a server holds the request does not
    count, because a prefill can take longer.
    """

    def __init__(self, timeout_s: float | None, now: float) -> None:
        self.timeout_s = timeout_s
        self._created_at = now
        self._past_outages_s = 0.0
        self._outage_since: float | None = None

    def call_timeout_s(self, now: float) -> float | None:
        """Return the gRPC timeout of a call that begins now."""
        if self.timeout_s is None:
            return None
        return max(0.0, self._created_at + self.timeout_s - now)

    def retry_time_left_s(self, now: float) -> float:
        left_s = self.call_timeout_s(now)
        return PROGRESS_TIMEOUT_S - self._outages_s(now) if left_s is None else left_s

    def on_failure(self, now: float) -> None:
        if self._outage_since is None:
            self._outage_since = now

    def on_started(self, now: float) -> None:
        self._past_outages_s = self._outages_s(now)
        self._outage_since = None

    def on_token(self) -> None:
        self._past_outages_s = 0.0

    def _outages_s(self, now: float) -> float:
        current_s = 0.0 if self._outage_since is None else now - self._outage_since
        return self._past_outages_s + current_s
