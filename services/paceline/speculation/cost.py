"""Step time as a function of rows (tokens in the step), profiled at start-up and corrected online."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence

KNOTS = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128, 256, 512)  # where the curve can bend, besides profiled rows
# Standard deviations of logarithms, so roughly relative errors.
STEP_NOISE = 0.08  # of one step's time
LEVEL_DRIFT = 0.025  # of all step times together, from one step to the next
INITIAL_LEVEL_ERROR = 1.0  # a profile may have been measured under any load
INITIAL_SLOPE_ERROR = 0.15  # of the ratio between the times of n and e·n rows
SLOPE_DRIFT = 0.002  # of that ratio, from one step to the next
OUTLIER_DEVIATIONS = 3.0  # a step this far from the estimate corrects only the level,
OUTLIER_WEIGHT = 0.3  # and by this share of its error
MAX_SLOWDOWN = 2.0  # a step slower than this multiple of the estimate was stalled, and is clipped
SETTLING_STEPS = 8  # further steps of the same size in a row say nothing about the shape
SETTLED_WEIGHT = 0.27  # the filter's steady-state gain, given LEVEL_DRIFT and STEP_NOISE


class CostCurve:
    """A piecewise linear, non-decreasing estimate of step time by rows.

    A Kalman filter corrects the logarithms of the times at the knots. Their common level drifts quickly with the
    machine's load, and their ratios slowly. A ratio is thus learned when steps of different sizes follow each other:
    fast at first, and more cautiously once it is known. A run of equal steps, as in plain decoding, corrects only the
    level, which takes constant time.

    Args:
        points: profiled (rows, seconds). Without any, the first observed step defines a flat curve.
    """

    def __init__(self, points: Sequence[tuple[int, float]] = ()) -> None:
        self._rows: list[float] = []
        self._seconds: list[float] = []
        self._logs: list[float] = []  # of ``_seconds``
        self._covariance: list[list[float]] = []  # built on first use, since many curves are never corrected
        self._drift: list[list[float]] = []
        self._run_rows = self._run_length = 0  # the latest steps of equal size
        self._run_scale = 1.0  # their correction of ``_seconds``
        self._set_profile(_isotonic_fit(sorted((rows, s) for rows, s in points if rows > 0 and s > 0)))

    def observe(self, rows: int, seconds: float) -> None:
        if rows <= 0 or seconds <= 0:
            return
        if not self._rows:
            self._set_profile([(rows, seconds)])
        if rows != self._run_rows:
            self._begin_run(rows)
        self._run_length += 1
        if self._run_length > SETTLING_STEPS:
            self._run_scale *= min(seconds / self.seconds(rows), MAX_SLOWDOWN) ** SETTLED_WEIGHT
        else:
            self._filter(rows, seconds)

    def seconds(self, rows: float) -> float:
        """Return the expected step time, or 0 before any measurement."""
        return self._run_scale * _interpolate(self._rows, self._seconds, rows) if self._rows else 0.0

    def points(self, max_rows: float) -> tuple[list[float], list[float]]:
        """Return row counts and their step times, between which the curve is linear up to at least ``max_rows``."""
        last = max(max_rows, self._rows[-1] + 1) if self._rows else max_rows
        return [*self._rows, last], [*(self._run_scale * seconds for seconds in self._seconds), self.seconds(last)]

    def _begin_run(self, rows: int) -> None:
        """Apply the last run's correction, and the drift of all ratios to its size that built up meanwhile."""
        if (num_skipped := self._run_length - SETTLING_STEPS) > 0:
            self._set_logs([value + math.log(self._run_scale) for value in self._logs])
            drift = min(num_skipped * SLOPE_DRIFT**2, INITIAL_SLOPE_ERROR**2)
            distances = [math.log(knot / min(self._run_rows, self._rows[-1])) for knot in self._rows]
            for row, one in zip(self._covariance, distances, strict=True):
                for index, other in enumerate(distances):
                    if one * other > 0:
                        row[index] += drift * min(abs(one), abs(other))
        self._run_rows, self._run_length, self._run_scale = rows, 0, 1.0

    def _filter(self, rows: int, seconds: float) -> None:
        error = math.log(seconds / self.seconds(rows))
        if is_first := not self._covariance:
            self._covariance = self._random_walk(INITIAL_LEVEL_ERROR, INITIAL_SLOPE_ERROR)
            self._drift = self._random_walk(LEVEL_DRIFT, SLOPE_DRIFT)
        left, right, weight = self._neighbours(rows)
        gains = [(1 - weight) * row[left] + weight * row[right] for row in self._covariance]
        variance = (1 - weight) * gains[left] + weight * gains[right] + STEP_NOISE**2
        if not is_first and error**2 > OUTLIER_DEVIATIONS**2 * variance:  # a stall or a change of load, not of shape
            self._set_logs([value + OUTLIER_WEIGHT * min(error, math.log(MAX_SLOWDOWN)) for value in self._logs])
            return
        logs = [value + gain * error / variance for value, gain in zip(self._logs, gains, strict=True)]
        self._covariance = [
            [value + drift - gain / variance * other for value, drift, other in zip(row, drifts, gains, strict=True)]
            for row, drifts, gain in zip(self._covariance, self._drift, gains, strict=True)
        ]
        self._set_logs(_non_decreasing(logs))

    def _set_profile(self, measured: Sequence[tuple[int, float]]) -> None:
        knots = [rows for rows in KNOTS if len(measured) > 1 and rows > measured[0][0]]
        self._rows = sorted({*map(float, knots), *(float(rows) for rows, _ in measured)})
        self._seconds = [_initial_estimate(measured, rows) for rows in self._rows]
        self._logs = list(map(math.log, self._seconds))

    def _set_logs(self, logs: list[float]) -> None:
        self._logs = logs
        self._seconds = list(map(math.exp, logs))

    def _random_walk(self, level: float, slope: float) -> list[list[float]]:
        """Return the covariance of a common error, plus one that accumulates with the logarithm of the rows."""
        distances = [math.log(rows / self._rows[0]) for rows in self._rows]
        return [[level**2 + slope**2 * min(one, other) for other in distances] for one in distances]

    def _neighbours(self, rows: float) -> tuple[int, int, float]:
        """Return the knots around ``rows``, and the weight of the right one."""
        right = min(bisect_left(self._rows, rows), len(self._rows) - 1)
        left = max(0, right - 1)
        span = self._rows[right] - self._rows[left]
        return left, right, min(1.0, (rows - self._rows[left]) / span) if span else 1.0


def _initial_estimate(measured: Sequence[tuple[int, float]], rows: float) -> float:
    # A step is memory-bound at few rows and compute-bound at many. Interpolating the squares follows that bend,
    # where a straight line would overprice the first draft tokens.
    power = 2 if len(measured) > 1 and rows < measured[1][0] else 1
    xs = [math.pow(count, power) for count, _ in measured]
    ys = [math.pow(seconds, power) for _, seconds in measured]
    return math.pow(_interpolate(xs, ys, math.pow(rows, power)), 1 / power)


def _isotonic_fit(points: Sequence[tuple[int, float]]) -> list[tuple[int, float]]:
    """Fit the closest non-decreasing curve, in log space."""
    logs = _non_decreasing([math.log(seconds) for _, seconds in points])
    return [(rows, math.exp(level)) for (rows, _), level in zip(points, logs, strict=True)]


def _non_decreasing(values: Sequence[float]) -> list[float]:
    """Return the closest non-decreasing sequence (pool adjacent violators)."""
    pools: list[tuple[int, float]] = []  # size, mean
    for value in values:
        size, mean = 1, value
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
    x, y = rows[right - 1], seconds[right - 1]
    return max(y + (seconds[right] - y) * (at - x) / (rows[right] - x), 1e-9)
