"""Measures how long a verifier's messages wait for their router, and so how often they should be sent.

A router reads one message in each turn of its event loop. Under load a turn takes longer than a step, so without fewer
and larger messages, every token would wait behind a growing queue.
"""

import math

from paceline.types.moving_average import Ema

MIN_INTERVAL_S = 0.008  # below this, gathering would rarely join two steps
MAX_INTERVAL_S = 0.128
LAG_WEIGHT = 0.25  # of the latest message
CLOCK_DRIFT = 1e-4  # the most that two machines' clocks are taken to differ in speed


class ReadLag:
    """The two clocks need not agree: a message's lag is its delay beyond that of the fastest one."""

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
