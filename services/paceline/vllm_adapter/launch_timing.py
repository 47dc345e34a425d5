"""When to launch a step behind the one in flight: as late as keeps the device busy, to get the newest trees."""

import math
from collections import deque
from statistics import median_high

NUM_RECENT_STEPS = 8
MAX_DELAY_S = 0.05  # trees take a few milliseconds, so a longer one would only be a risk
MARGIN_S = 0.001  # for waking up, and for the GIL
MIN_SLACK_S = MARGIN_S / 2  # reading a finished step's output takes less


class LaunchTiming:
    """Steps differ in their rows, so their times are kept as shares of what was expected of them."""

    def __init__(self) -> None:
        self._shares: deque[float] = deque([0.0], NUM_RECENT_STEPS)
        # By whether the step was ragged: outside a full graph, a launch takes longer.
        self._launches_s = [deque([0.0], NUM_RECENT_STEPS) for _ in range(2)]

    def observe_step(self, step_s: float, expected_s: float, slack_s: float = math.inf) -> None:
        """``slack_s`` is how long the step still ran after a delayed launch of the next.

        Without any, ``step_s`` measures that delay instead of the device, and would keep it too long.
        """
        share = min(1.0, step_s / expected_s)
        self._shares.append(share if slack_s >= MIN_SLACK_S else share / 2)

    def observe_launch(self, host_s: float, *, is_ragged: bool = False) -> None:
        self._launches_s[is_ragged].append(host_s)

    def delay_s(self, expected_s: float, *, is_ragged: bool = False) -> float:
        """From the start of a step to the launch of the next, which may be like it. It errs on the early side."""
        latest_s = min(self._shares) * expected_s - median_high(self._launches_s[is_ragged]) - MARGIN_S
        return max(0.0, min(latest_s, MAX_DELAY_S))
