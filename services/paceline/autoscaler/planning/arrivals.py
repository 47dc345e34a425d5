"""Chooses the arrival rate to provision for: the current one, or that of recent bursts if it is higher.

Workers take ``start_s`` to become ready, so a rise that is faster than that can only be served by workers that are
already running. An interval is therefore a *burst* if it has far more arrivals than were forecast one start-up time
earlier. Enough capacity stays in reserve for a quantile of the recent requests not to have arrived in a larger burst.
Gradual changes, such as a daily cycle, cause no bursts and no reserve. Nor does a single spike, once steady traffic
outweighs it. The reserve ends sooner if workers start quickly, or if no second burst comes.
"""

import math
from collections import deque
from itertools import pairwise
from typing import NamedTuple

from paceline.autoscaler.planning.settings import Goals

SMOOTHING = 1 / 3  # of the start-up time: rates are averaged over this long
MIN_SMOOTHING_INTERVALS = 4  # or the pool would follow the noise if workers start quickly
QUEUE_TTFTS = 2.0  # a shorter peak counts as if queues spread it over this many more TTFT targets
TREND_LAG = 4 / 3  # of the start-up time: the time constant of the average against which growth is measured
BURST_FACTOR = 1.5
NOISE_SIGMAS = 3.0  # of a Poisson process
WINDOW_START_TIMES = 40  # the default window is at most this many start-up times
FIRST_BURST_WAIT = 0.25  # of the window: how long a reserve is kept without evidence that bursts recur
MAX_INTERVALS = 4096  # bounds the saved state


class Interval(NamedTuple):
    age_s: float
    requests: float
    burst_rate: float  # the smoothed requests per second during a burst, and otherwise 0


class _Recent(NamedTuple):
    duration_s: float
    requests: float
    forecast: float  # made at its end


class ArrivalForecast:
    def __init__(self, goals: Goals) -> None:
        self.current_rate = 0.0  # requests per second, extrapolated by one start-up time
        self.is_burst_start = False
        self.history: list[Interval] = []  # oldest first
        self._goals = goals
        self._recent: deque[_Recent] = deque(maxlen=MAX_INTERVALS)  # newest first
        self._queue_s = QUEUE_TTFTS * goals.ttft_ms / 1e3
        self._start_s = goals.verifiers.start_s
        self._slow_rate = 0.0
        self._num_intervals = 0

    def add(self, requests: float, duration_s: float, start_s: float, *, is_turnover: bool = False) -> None:
        """With ``is_turnover``, the requests replaced finished ones. Clients that started together do so in waves."""
        self._num_intervals += 1
        self._start_s = start_s
        # Only workers that were wanted throughout the last start-up time are ready now.
        expected = min((recent.forecast for recent in self._within(start_s)), default=math.inf) * duration_s
        is_burst = requests > BURST_FACTOR * expected + NOISE_SIGMAS * math.sqrt(1 + expected)
        is_burst &= not is_turnover or any(interval.burst_rate for interval in self.history[-1:])
        self._recent.appendleft(_Recent(duration_s, requests, 0.0))
        rate = self._smoothed_rate(max(SMOOTHING * start_s, MIN_SMOOTHING_INTERVALS * self._goals.interval_s))
        trend_weight = min(1.0, duration_s / (TREND_LAG * start_s))
        weight = 1.0 if is_burst else max(trend_weight, 1 / self._num_intervals)  # a jump is not a trend
        self._slow_rate += weight * (rate - self._slow_rate)
        self.current_rate = rate + max(0.0, rate - self._slow_rate) / TREND_LAG
        # A burst may have covered only a part of its first interval.
        self.is_burst_start = is_burst and not all(interval.burst_rate for interval in self.history[-2:])
        if self.is_burst_start:  # smoothing would delay the new workers
            self.current_rate = max(rate, requests / duration_s)
        self._recent[0] = _Recent(duration_s, requests, self.current_rate)
        self.advance(duration_s)
        self.history.append(Interval(0.0, requests, rate if is_burst else 0.0))

    def _smoothed_rate(self, window_s: float) -> float:
        """Return the window's mean, or the rate of a shorter peak at its end."""
        requests = 0.0
        span_s = 0.0
        peak_rate = 0.0
        for recent in self._within(window_s):
            requests += recent.requests
            span_s += recent.duration_s
            peak_rate = max(peak_rate, requests / (span_s + self._queue_s))
        return max(peak_rate, requests / span_s)

    def _within(self, span_s: float) -> list[_Recent]:
        """Return the intervals of the last ``span_s`` seconds, newest first."""
        found = []
        for recent in self._recent:
            if span_s <= 0:
                break
            found.append(recent)
            span_s -= recent.duration_s
        return found

    def advance(self, elapsed_s: float) -> None:
        """Age the history, and drop what has left the window."""
        aged = (Interval(age_s + elapsed_s, requests, rate) for age_s, requests, rate in self.history[-MAX_INTERVALS:])
        self.history = [interval for interval in aged if interval.age_s < self._goals.burst_window_s]

    def remembered_for_s(self, rate: float) -> float:
        """Return how long it takes until every burst above ``rate`` is forgotten."""
        memory_s = self._memory_s()
        ages_s = (interval.age_s for interval in self.history if interval.burst_rate > rate)
        return max(0.0, memory_s - min(ages_s, default=memory_s))

    def burst_rate(self) -> float:
        """Return the lowest rate above which bursts hold at most ``1 - burst_quantile`` of the window's requests."""
        memory_s = self._memory_s()
        allowed = (1 - self._goals.burst_quantile) * sum(interval.requests for interval in self.history)
        for interval in sorted(self.history, key=lambda interval: -interval.burst_rate):
            if interval.age_s < memory_s:
                allowed -= interval.requests
                if allowed < 0:
                    return interval.burst_rate
        return 0.0

    def _memory_s(self) -> float:
        """Return how long a burst counts. A window that the user has set holds for every burst."""
        window_s = self._goals.burst_window_s
        if "burst_window_s" in self._goals.model_fields_set:
            return window_s
        window_s = min(window_s, WINDOW_START_TIMES * self._start_s)
        ages_s = [interval.age_s for interval in self.history if interval.burst_rate and interval.age_s < window_s]
        recurs = any(earlier - later > self._start_s for earlier, later in pairwise(ages_s))
        return window_s if recurs else FIRST_BURST_WAIT * window_s
