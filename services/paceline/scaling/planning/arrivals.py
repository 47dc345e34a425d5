"""Chooses the arrival rate to provision for: the current one, or that of recent bursts if it is higher.

Workers take ``start_s`` to become ready, so a rise that is faster than that can only be served by workers that are
already running. An interval is therefore a *burst* if it has far more arrivals than were forecast one start-up time
earlier. Enough capacity stays in reserve for a quantile of the recent requests not to have arrived in a larger burst.
Gradual changes, such as a daily cycle, cause no bursts and no reserve. Nor does a single spike, once steady traffic
outweighs it.
"""

from __future__ import annotations

import math
from collections import deque
from typing import NamedTuple

from paceline.scaling.planning.settings import Goals

SMOOTHING = 1 / 3  # of the start-up time: rates are averaged over this long
QUEUE_TTFTS = 2.0  # a shorter peak counts as if queues spread it over this many more TTFT targets
TREND_LAG = 4 / 3  # of the start-up time: the time constant of the average against which growth is measured
BURST_FACTOR = 1.5
NOISE_SIGMAS = 3.0  # of a Poisson process
MAX_INTERVALS = 4096  # bounds the saved state


class Interval(NamedTuple):
    age_s: float
    requests: float
    burst_rate: float  # the smoothed requests per second during a burst, and otherwise 0


class ArrivalForecast:
    def __init__(self, goals: Goals) -> None:
        self.current_rate = 0.0  # requests per second, extrapolated by one start-up time
        self.history: list[Interval] = []  # oldest first
        self._goals = goals
        start_intervals = goals.verifiers.start_s / goals.interval_s
        self._recent_rates: deque[float] = deque(maxlen=max(1, round(SMOOTHING * start_intervals)))
        self._recent_forecasts: deque[float] = deque(maxlen=math.ceil(start_intervals))
        self._trend_weight = min(1.0, 1 / (TREND_LAG * start_intervals))
        self._queue_s = QUEUE_TTFTS * goals.ttft_ms / 1e3
        self._slow_rate = 0.0
        self._num_intervals = 0

    def add(self, requests: float, duration_s: float) -> None:
        self._num_intervals += 1
        self._recent_rates.append(requests / duration_s)
        rate = max(sum(self._recent_rates) / len(self._recent_rates), requests / (duration_s + self._queue_s))
        # Only workers that were wanted throughout the last start-up time are ready now.
        expected = min(self._recent_forecasts, default=math.inf) * duration_s
        is_burst = requests > BURST_FACTOR * expected + NOISE_SIGMAS * math.sqrt(1 + expected)
        weight = 1.0 if is_burst else max(self._trend_weight, 1 / self._num_intervals)  # a jump is not a trend
        self._slow_rate += weight * (rate - self._slow_rate)
        self.current_rate = rate + max(0.0, rate - self._slow_rate) / TREND_LAG
        self._recent_forecasts.append(self.current_rate)
        self.advance(duration_s)
        self.history.append(Interval(0.0, requests, rate if is_burst else 0.0))

    def advance(self, elapsed_s: float) -> None:
        """Age the history, and drop what has left the window."""
        aged = (Interval(age_s + elapsed_s, requests, rate) for age_s, requests, rate in self.history[-MAX_INTERVALS:])
        self.history = [interval for interval in aged if interval.age_s < self._goals.burst_window_s]

    def burst_rate(self) -> float:
        """Return the lowest rate above which bursts hold at most ``1 - burst_quantile`` of the window's requests."""
        allowed = (1 - self._goals.burst_quantile) * sum(interval.requests for interval in self.history)
        for interval in sorted(self.history, key=lambda interval: -interval.burst_rate):
            allowed -= interval.requests
            if allowed < 0:
                return interval.burst_rate
        return 0.0
