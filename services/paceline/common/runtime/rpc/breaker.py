"""A circuit breaker with exponential backoff for unresponsive peers.

closed ── requests time out, or connection lost ───▶ open ── pause over ──▶ half-open: one probe
   ▲                                                    ▲                        │
   └───────────────── timely response ──────────────────┼────────────────────────┤
                                                        └──────── missed ────────┘
"""

from enum import Enum

MAX_DOUBLINGS = 16
MISS_LIMIT = 3


class BreakerState(Enum):
    """Closed allows all requests, open allows none, and half-open allows one probe."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half_open"


class Breaker:
    """Tracks one peer. Times are seconds on the caller's clock.

    Args:
        probe_timeout_s: Default timeout of a probe.
        first_pause_s: Initial time in the open state; doubles with each consecutive failure.
        max_pause_s: Upper bound on that time.
    """

    def __init__(self, *, probe_timeout_s: float, first_pause_s: float, max_pause_s: float) -> None:
        self.state = BreakerState.CLOSED
        self.opened = 0  # number of times opened, for metrics
        self._probe_timeout_s = probe_timeout_s
        self._first_pause_s = first_pause_s
        self._max_pause_s = max_pause_s
        self._failures = 0
        self._misses = 0
        self._open_until = 0.0
        self._last_heard_at = float("-inf")
        self._probe_caller: str | None = None
        self._probe_deadline = 0.0

    @property
    def closed(self) -> bool:
        """Whether responses are worth waiting for. A probe's response may not be."""
        return self.state is BreakerState.CLOSED

    def is_pause_over(self, now: float) -> bool:
        return now >= self._open_until

    def allows(self, caller: str, now: float, timeout_s: float | None = None) -> bool:
        """Whether the caller may send a request. Half-open admits one probe, which must succeed within its timeout."""
        if self.state is BreakerState.CLOSED:
            return True
        if self.state is BreakerState.OPEN and self.is_pause_over(now):
            self.state = BreakerState.HALF_OPEN
            self._probe_caller = None
        if self.state is not BreakerState.HALF_OPEN:
            return False
        if self._probe_caller is None:
            self._probe_caller = caller
            self._probe_deadline = now + (timeout_s or self._probe_timeout_s)
            return True
        if now > self._probe_deadline:
            self.trip(now)
        return False

    def record_message(self, now: float) -> None:
        """Record any message from the peer, timely or late."""
        self._last_heard_at = now

    def record_success(self) -> None:
        """Record a timely response and close the breaker."""
        self.state = BreakerState.CLOSED
        self._probe_caller = None
        self._failures = self._misses = 0

    def record_timeout(self, sent_at: float, now: float) -> bool:
        """Record that the request sent at ``sent_at`` timed out; return True if that opens the breaker.

        A peer that has been silent since then is considered lost. One that still responds gets ``MISS_LIMIT`` misses.
        """
        self._misses += 1
        if not self.closed:
            return False  # the request predates the opening
        if self._last_heard_at < sent_at or self._misses >= MISS_LIMIT:
            self.trip(now)
            return True
        return False

    def forget_probe(self, caller: str) -> None:
        """Allow a new probe if this caller abandoned the current one."""
        if self._probe_caller == caller:
            self._probe_caller = None

    def trip(self, now: float) -> None:
        self.state = BreakerState.OPEN
        self._probe_caller = None
        self.opened += 1
        self._misses = 0
        self._open_until = now + min(self._max_pause_s, self._first_pause_s * 2 ** min(self._failures, MAX_DOUBLINGS))
        self._failures += 1
