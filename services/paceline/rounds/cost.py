"""Step time as a function of rows (tokens in the step), profiled at start-up and corrected online."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence

KNOTS = (1, 2, 3, 4, 6, 8, 12, 16)  # row counts at which the curve can bend, besides the profiled ones
SHAPE_LEARNING_RATE = 0.08  # weight of one pair of steps in the shape update
MAX_LOG_ERROR = 0.3  # larger prediction errors of a pair are clipped, as one of its steps was stalled
MAX_SLOWDOWN = 2.0  # a step slower than this multiple of the estimate was stalled, and is clipped


class Ema:
    """An exponential moving average. Without an initial value it starts at the first sample."""

    __slots__ = ("_alpha", "value")

    def __init__(self, alpha: float = 0.2, initial: float | None = None) -> None:
        self._alpha = alpha
        self.value = initial

    def add(self, value: float) -> None:
        self.value = value if self.value is None else self.value + self._alpha * (value - self.value)

    def get(self, default: float) -> float:
        return default if self.value is None else self.value


class CostCurve:
    """A piecewise linear, non-decreasing estimate of step time by rows.

    The scale tracks observed steps. The shape is corrected from pairs of consecutive steps of different sizes: both
    see the same machine load, so their ratio is informative even while the scale drifts.

    Args:
        points: profiled (rows, seconds). Without any, the first observed step defines a flat curve.
    """

    def __init__(self, points: Sequence[tuple[int, float]] = ()) -> None:
        measured = _isotonic_fit(sorted((rows, seconds) for rows, seconds in points if rows > 0 and seconds > 0))
        between = [rows for rows in KNOTS if measured and measured[0][0] < rows < measured[-1][0]]
        self._rows = sorted({*map(float, between), *(float(rows) for rows, _ in measured)})
        self._seconds = [_initial_estimate(measured, rows) for rows in self._rows]
        self._scale = Ema()
        self._last: tuple[int, float] | None = None

    def observe(self, rows: int, seconds: float) -> None:
        if rows <= 0 or seconds <= 0:
            return
        if not self._rows:
            self._rows, self._seconds = [float(rows)], [seconds]
        if self._last is not None and self._last[0] != rows:
            last_rows, last_s = self._last
            log_error = math.log(seconds / last_s) - math.log(self._shape(rows) / self._shape(last_rows))
            log_error = min(MAX_LOG_ERROR, max(-MAX_LOG_ERROR, log_error))
            self._tilt(last_rows, rows, SHAPE_LEARNING_RATE * log_error)
        self._last = (rows, seconds)
        self._scale.add(min(seconds / self._shape(rows), MAX_SLOWDOWN * self._scale.get(math.inf)))

    def seconds(self, rows: float) -> float:
        """Return the expected step time, or 0 before any measurement."""
        return self._shape(rows) * self._scale.get(1.0) if self._rows else 0.0

    def _shape(self, rows: float) -> float:
        return _interpolate(self._rows, self._seconds, rows)

    def _tilt(self, lowered_rows: int, raised_rows: int, log_factor: float) -> None:
        """Scale by exp(∓log_factor) at the two row counts, smoothly between them and uniformly beyond."""
        span = math.log(raised_rows / lowered_rows)
        log_factor *= min(1.0, abs(span))  # steps of nearly equal size differ mostly by noise
        floor = 0.0
        for index, rows in enumerate(self._rows):
            position = min(1.0, max(0.0, math.log(rows / lowered_rows) / span))
            floor = self._seconds[index] = max(floor, self._seconds[index] * math.exp(log_factor * (2 * position - 1)))


def _initial_estimate(measured: Sequence[tuple[int, float]], rows: float) -> float:
    # A step is memory-bound at few rows and compute-bound at many. Interpolating the squares follows that bend,
    # where a straight line would overprice the first draft tokens.
    power = 2 if len(measured) > 1 and rows < measured[1][0] else 1
    xs = [math.pow(count, power) for count, _ in measured]
    ys = [math.pow(seconds, power) for _, seconds in measured]
    return math.pow(_interpolate(xs, ys, math.pow(rows, power)), 1 / power)


def _isotonic_fit(points: Sequence[tuple[int, float]]) -> list[tuple[int, float]]:
    """Fit the closest non-decreasing curve (pool adjacent violators, in log space)."""
    pools: list[tuple[list[int], float]] = []  # rows, mean logarithm
    for rows, seconds in points:
        pool, level = [rows], math.log(seconds)
        while pools and pools[-1][1] > level:
            previous_pool, previous_level = pools.pop()
            level = (previous_level * len(previous_pool) + level * len(pool)) / (len(previous_pool) + len(pool))
            pool = [*previous_pool, *pool]
        pools.append((pool, level))
    return [(rows, math.exp(level)) for pool, level in pools for rows in pool]


def _interpolate(rows: Sequence[float], seconds: Sequence[float], at: float) -> float:
    """Interpolate linearly. The result is flat before the first point and extends the last segment after the end."""
    if at <= rows[0] or len(rows) == 1:
        return seconds[0]
    right = min(bisect_left(rows, at), len(rows) - 1)
    x, y = rows[right - 1], seconds[right - 1]
    return max(y + (seconds[right] - y) * (at - x) / (rows[right] - x), 1e-9)
