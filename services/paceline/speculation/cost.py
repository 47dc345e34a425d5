"""Step time as a function of rows (tokens in the step), profiled at start-up and corrected online."""

import math
from bisect import bisect_left
from collections.abc import Sequence

KNOTS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128, 256, 512)  # where the curve can bend, besides profiled rows
MAX_SLOWDOWN = 2.0  # a step slower than this multiple of the estimate was stalled, and is clipped
LEVEL_WEIGHT = 0.27  # of one step; the steady-state gain of the filter in ``learned_cost``


class CostCurve:
    """A piecewise linear, non-decreasing estimate of step time by rows. Observed steps correct only its level.

    Args:
        points: profiled (rows, seconds). Without any, the first observed step defines a flat curve.
        is_current: whether they hold for the present load. If not, the first observed step sets the level.
    """

    def __init__(self, points: Sequence[tuple[int, float]] = (), *, is_current: bool = False) -> None:
        self._rows: list[float] = []
        self._seconds: list[float] = []
        self._scale = 1.0  # of ``_seconds``
        self._knows_level = is_current
        measured = sorted((rows, seconds) for rows, seconds in points if rows > 0 and seconds > 0)
        self._set_profile(_isotonic_fit(measured))

    def observe(self, rows: int, seconds: float) -> None:
        if rows <= 0 or seconds <= 0:
            return
        if not self._rows:
            self._set_profile([(rows, seconds)])
        self._correct(rows, seconds)
        self._knows_level = True

    def seconds(self, rows: float) -> float:
        """Return the expected step time, or 0 before any measurement."""
        if not self._rows:
            return 0.0
        return self._scale * _interpolate(self._rows, self._seconds, rows)

    def points(self, max_rows: float) -> tuple[list[float], list[float]]:
        """Return row counts and their step times, between which the curve is linear up to at least ``max_rows``."""
        last = max_rows
        if self._rows:
            last = max(max_rows, self._rows[-1] + 1)  # a point beyond the knots carries the final slope
        scaled = [self._scale * seconds for seconds in self._seconds]
        return [*self._rows, last], [*scaled, self.seconds(last)]

    def _correct(self, rows: int, seconds: float) -> None:
        ratio = seconds / self.seconds(rows)
        if self._knows_level:
            self._scale *= min(ratio, MAX_SLOWDOWN) ** LEVEL_WEIGHT
        else:
            self._scale *= ratio

    def _set_profile(self, measured: Sequence[tuple[int, float]]) -> None:
        knots = {rows for rows, _ in measured}
        if len(measured) > 1:  # one point says nothing about the shape
            fewest_rows, _ = measured[0]
            knots.update(rows for rows in KNOTS if rows > fewest_rows)
        self._rows = sorted(map(float, knots))
        self._seconds = [_initial_estimate(measured, rows) for rows in self._rows]


def _initial_estimate(measured: Sequence[tuple[int, float]], rows: float) -> float:
    # A step is memory-bound at few rows and compute-bound at many. Interpolating the squares follows that bend,
    # where a straight line would overprice the first draft tokens.
    is_in_first_segment = len(measured) > 1 and rows < measured[1][0]
    power = 2 if is_in_first_segment else 1
    xs = [math.pow(count, power) for count, _ in measured]
    ys = [math.pow(seconds, power) for _, seconds in measured]
    interpolated = _interpolate(xs, ys, math.pow(rows, power))
    return math.pow(interpolated, 1 / power)


def _isotonic_fit(points: Sequence[tuple[int, float]]) -> list[tuple[int, float]]:
    """Fit the closest non-decreasing curve, in log space."""
    logs = non_decreasing([math.log(seconds) for _, seconds in points])
    return [(rows, math.exp(level)) for (rows, _), level in zip(points, logs, strict=True)]


def non_decreasing(values: Sequence[float]) -> list[float]:
    """Return the closest non-decreasing sequence (pool adjacent violators)."""
    pools: list[tuple[int, float]] = []  # size, mean
    for value in values:
        size = 1
        mean = value
        while pools and pools[-1][1] > mean:
            previous_size, previous_mean = pools.pop()
            mean = (previous_mean * previous_size + mean * size) / (previous_size + size)
            size += previous_size
        pools.append((size, mean))
    return [mean for size, mean in pools for _ in range(size)]


def _interpolate(rows: Sequence[float], seconds: Sequence[float], at: float) -> float:
    """Interpolate linearly. The result is flat before the first point and extends the last segment after the end."""
    if at <= rows[0] or len(rows) == 1:
        return seconds[0]
    right = min(bisect_left(rows, at), len(rows) - 1)
    left = right - 1
    rise = seconds[right] - seconds[left]
    estimate = seconds[left] + rise * (at - rows[left]) / (rows[right] - rows[left])
    return max(estimate, 1e-9)  # callers divide by it
