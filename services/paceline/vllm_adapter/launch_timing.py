"""When to launch a step behind the one in flight: as late as keeps the device busy, to get the newest trees."""

from __future__ import annotations

from collections import deque

NUM_RECENT_STEPS = 8
MARGIN_S = 0.001  # for waking up, and for the GIL


class LaunchTiming:
    def __init__(self) -> None:
        self._steps_s: deque[float] = deque([0.0], NUM_RECENT_STEPS)
        self._launches_s: deque[float] = deque([0.0], NUM_RECENT_STEPS)

    def observe(self, step_s: float, launch_s: float) -> None:
        """Record a step's duration, and the host time that launching it took."""
        self._steps_s.append(step_s)
        self._launches_s.append(launch_s)

    @property
    def delay_s(self) -> float:
        """From the start of a step to the launch of the next. It errs on the early side."""
        return max(0.0, min(self._steps_s) - max(self._launches_s) - MARGIN_S)
