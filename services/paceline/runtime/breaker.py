"""A circuit breaker: whoever doesn't answer is left alone for a while, longer after each time.

closed ── a miss (see ``missed``), connection lost ──▶ open ── pause over ──▶ half-open: one asks
   ▲                                                    ▲                        │
   └───────────────── answered in time ─────────────────┼────────────────────────┤
                                                        └──────── missed ────────┘
"""

from __future__ import annotations

from enum import Enum

MAX_DOUBLINGS = 16
MISS_LIMIT = 3


class BreakerState(Enum):
    """Whether questions are asked."""

    CLOSED = "closed"
    OPEN = "open"
    HALF_OPEN = "half_open"


class Breaker:
    """Times are in the caller's clock, seconds.

    Args:
        patience_s: how long a probe may take.
        first_pause_s: how long it stays open at first; doubles with every failure in a row.
        max_pause_s: the longest pause.
    """

    def __init__(self, *, patience_s: float, first_pause_s: float, max_pause_s: float) -> None:
        self.state = BreakerState.CLOSED
        self.opened = 0  # how often, for the metrics
        self._patience_s = patience_s
        self._first_pause_s = first_pause_s
        self._max_pause_s = max_pause_s
        self._failures = 0
        self._misses = 0
        self._until = 0.0
        self._heard = float("-inf")
        self._probe: str | None = None
        self._probe_deadline = 0.0

    @property
    def closed(self) -> bool:
        """Whether answers are worth waiting for; a probe's may not be."""
        return self.state is BreakerState.CLOSED

    def allows(self, who: str, now: float, timeout_s: float | None = None) -> bool:
        """Whether they may call now. Half-open admits one probe, which has ``timeout_s`` or the default to succeed."""
        if self.state is BreakerState.CLOSED:
            return True
        if self.state is BreakerState.OPEN and now >= self._until:
            self.state, self._probe = BreakerState.HALF_OPEN, None
        if self.state is not BreakerState.HALF_OPEN:
            return False
        if self._probe is None:
            self._probe, self._probe_deadline = who, now + (timeout_s or self._patience_s)
            return True
        if now > self._probe_deadline:
            self.fail(now)
        return False

    def heard(self, now: float) -> None:
        """Something, in time or not, came from there."""
        self._heard = now

    def answered(self) -> None:
        """An answer came in time."""
        self.state, self._probe = BreakerState.CLOSED, None
        self._failures = self._misses = 0

    def missed(self, asked: float, now: float) -> bool:
        """A question asked at ``asked`` was not answered in time; True if that opens the breaker.

        Who said nothing at all since is taken for lost; who answers others is given more chances.
        """
        self._misses += 1
        if not self.closed:
            return False  # asked before it opened
        if self._heard < asked or self._misses >= MISS_LIMIT:
            self.fail(now)
            return True
        return False

    def forget_probe(self, who: str) -> None:
        """Whoever probes left before there was an answer; another may probe."""
        if self._probe == who:
            self._probe = None

    def fail(self, now: float) -> None:
        """Open."""
        self.state, self._probe = BreakerState.OPEN, None
        self.opened += 1
        self._misses = 0
        self._until = now + min(self._max_pause_s, self._first_pause_s * 2 ** min(self._failures, MAX_DOUBLINGS))
        self._failures += 1
