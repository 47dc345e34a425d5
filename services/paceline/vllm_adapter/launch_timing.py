"""When to launch a step behind the one in flight: as late as keeps the device busy, to get the newest trees."""

from __future__ import annotations

import math
from collections import deque

NUM_RECENT_STEPS = 8
MARGIN_S = 0.001  # for waking up, and for the GIL
MIN_SLACK_S = MARGIN_S / 2  # reading a finished step's output takes less


class LaunchTiming:
    def __init__(self) -> None:
        self._steps_s: deque[float] = deque([0.0], NUM_RECENT_STEPS)
        self._launches_s: deque[float] = deque([0.0], NUM_RECENT_STEPS)

    def observe(self, step_s: float, launch_s: float, slack_s: float = math.inf) -> None:
        """Record a step's duration, and the host time that launching it took.

        ``slack_s`` is how long the step still ran after a delayed launch of the next. Without any, ``step_s`` measures
        that delay instead of the device, and would keep it too long.
        """
        self._steps_s.append(step_s if slack_s >= MIN_SLACK_S else step_s / 2)
        self._launches_s.append(launch_s)

    @property
    def delay_s(self) -> float:
        """From the start of a step to the launch of the next. It errs on the early side."""
        return max(0.0, min(self._steps_s) - max(self._launches_s) - MARGIN_S)
