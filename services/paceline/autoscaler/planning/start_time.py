"""Measures how long the workers of a pool take from being requested to being ready."""

from collections import deque
from statistics import median

from paceline.autoscaler.planning.observation import PoolSize

MAX_SAMPLES = 5
MAX_START_S = 1800.0  # a longer wait was for a node, and says nothing about the next start


class StartTime:
    """Only pool sizes are observed, so workers are assumed to become ready in the order of their requests."""

    def __init__(self, assumed_s: float, first_patience_s: float = 0.0) -> None:
        self.samples_s: deque[float] = deque(maxlen=MAX_SAMPLES)
        self._assumed_s = assumed_s
        self._first_patience_s = first_patience_s
        self._requested_at: deque[float | None] = deque()  # of the missing workers; None if not by a scale-up

    @property
    def typical_s(self) -> float:
        return median(self.samples_s) if self.samples_s else self._assumed_s

    @property
    def patience_s(self) -> float:
        """How long a worker may be missing before it counts as unschedulable."""
        if not self.samples_s:
            return max(2 * self._assumed_s, self._first_patience_s)
        return 2 * max(self._assumed_s, *self.samples_s)  # quick starts on warm nodes say nothing about a cold one

    def update(self, before: PoolSize, after: PoolSize, previous_time: float, now: float) -> None:
        pending = self._requested_at
        while len(pending) < before.desired - before.ready:
            pending.appendleft(None)
        pending.extend([previous_time] * (after.desired - before.desired))
        num_started = min(len(pending), after.ready - before.ready)
        for requested_at in {pending.popleft() for _ in range(num_started)}:  # one sample for those that start together
            if requested_at is not None and 0 < now - requested_at <= MAX_START_S:
                self.samples_s.append(now - requested_at)
        while len(pending) > max(0, after.desired - after.ready):
            pending.pop()
