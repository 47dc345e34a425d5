"""Estimates the queueing delay of a verifier's messages at the router, and from it the interval for coalescing steps.

A router reads one message per iteration of its event loop. Under load an iteration takes longer than an engine step,
so unless the verifier coalesces steps into fewer messages, the backlog grows and delays every token.
"""

import math

from paceline.common.types.moving_average import Ema

MIN_INTERVAL_S = 0.008  # below this, gathering would rarely join two steps
MAX_INTERVAL_S = 0.128
LAG_WEIGHT = 0.25  # of the latest message
CLOCK_DRIFT = 1e-4  # the most that two machines' clocks are taken to differ in speed


class ReadLag:
    """Queueing delay is the one-way delay minus its minimum so far, which cancels the offset between the clocks."""

    def __init__(self) -> None:
        self.interval_s = 0.0  # doubles and halves, so that it seldom needs a message of its own
        self._lag_s = Ema(LAG_WEIGHT, 0.0)
        self._min_delay_s = math.inf
        self._last_read_s = -math.inf

    def observe(self, sent_s: float, read_s: float) -> None:
        delay_s = read_s - sent_s
        self._min_delay_s = min(delay_s, self._min_delay_s + CLOCK_DRIFT * (read_s - self._last_read_s))
        self._last_read_s = read_s
        self._lag_s.add(delay_s - self._min_delay_s)
        lag_s = self._lag_s.get(0.0)
        if lag_s > max(MIN_INTERVAL_S, 2 * self.interval_s):
            self.interval_s = min(MAX_INTERVAL_S, max(MIN_INTERVAL_S, 2 * self.interval_s))
        elif lag_s < self.interval_s / 2:
            self.interval_s = self.interval_s / 2 if self.interval_s > MIN_INTERVAL_S else 0.0
