"""The step curve that a verifier learns while it serves, and reports to its routers."""

import math
from bisect import bisect_left
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from paceline.speculation.cost import MAX_SLOWDOWN, CostCurve, non_decreasing

# Standard deviations of logarithms, so roughly relative errors.
STEP_NOISE = 0.08  # of one step's time
LEVEL_DRIFT = 0.025  # of all step times together, from one step to the next
INITIAL_LEVEL_ERROR = 1.0  # a profile may have been measured under any load
INITIAL_SLOPE_ERROR = 0.15  # of the ratio between the times of n and e·n rows
SLOPE_DRIFT = 0.002  # of that ratio, from one step to the next
OUTLIER_DEVIATIONS = 3.0  # a step this far from the estimate corrects only the level,
OUTLIER_WEIGHT = 0.3  # and by this share of its error
SETTLING_STEPS = 8  # further steps of the same size in a row say nothing about the shape
REPORT_INTERVAL = 16  # steps


class LearnedCostCurve(CostCurve):
    """Learns the curve's shape as well as its level.

    A Kalman filter corrects the logarithms of the times at the knots. Their common level drifts quickly with the
    machine's load, and their ratios slowly. A ratio is thus learned when steps of different sizes follow each other:
    fast at first, and more cautiously once it is known. A run of equal steps, as in plain decoding, corrects only the
    level, which takes constant time.
    """

    def __init__(self, points: Sequence[tuple[int, float]] = ()) -> None:
        super().__init__(points)
        self._covariance: NDArray[np.float64] = np.empty(0)  # built with the first step, which may define the knots
        self._drift: NDArray[np.float64] = np.empty(0)
        # A run is the latest steps of equal size.
        self._run_rows = 0
        self._run_length = 0

    def report(self, step_id: int) -> tuple[tuple[int, float], ...]:
        """Return the points to send with a step, if any. The first steps correct the most, so each of them reports."""
        if step_id > REPORT_INTERVAL and step_id % REPORT_INTERVAL:
            return ()
        return self.knots()

    def knots(self) -> tuple[tuple[int, float], ...]:
        """Return the rows and seconds at which the curve can bend."""
        knots = zip(self._rows, self._seconds, strict=True)
        return tuple((int(rows), self._scale * seconds) for rows, seconds in knots)

    def _correct(self, rows: int, seconds: float) -> None:
        if rows != self._run_rows:
            self._begin_run(rows)
        self._run_length += 1
        if self._run_length > SETTLING_STEPS:
            super()._correct(rows, seconds)
        else:
            self._filter(rows, seconds)

    def _begin_run(self, rows: int) -> None:
        """Apply the last run's correction, and the drift of all ratios to its size that built up meanwhile."""
        num_skipped = self._run_length - SETTLING_STEPS
        if num_skipped > 0:
            self._shift_logs(math.log(self._scale))
            self._add_slope_drift(num_skipped)
        self._run_rows = rows
        self._run_length = 0
        self._scale = 1.0

    def _add_slope_drift(self, num_steps: int) -> None:
        """The time at the run's size stayed known, so uncertainty grows away from it, separately on each side."""
        drift = min(num_steps * SLOPE_DRIFT**2, INITIAL_SLOPE_ERROR**2)
        known_rows = min(self._run_rows, self._rows[-1])
        distances = np.array([math.log(knot / known_rows) for knot in self._rows])
        on_same_side = np.outer(distances, distances) > 0
        shared_distance = np.minimum.outer(abs(distances), abs(distances))
        self._covariance += drift * shared_distance * on_same_side

    def _filter(self, rows: int, seconds: float) -> None:
        error = math.log(seconds / self.seconds(rows))
        is_first = not self._covariance.size
        if is_first:
            self._covariance = self._random_walk(INITIAL_LEVEL_ERROR, INITIAL_SLOPE_ERROR)
            self._drift = self._random_walk(LEVEL_DRIFT, SLOPE_DRIFT)

        # The step measures a weighted mean of two knots. ``gains`` is that mean's covariance with every knot.
        left, right, weight = self._neighbours(rows)
        gains = (1 - weight) * self._covariance[:, left] + weight * self._covariance[:, right]
        estimate_variance = float((1 - weight) * gains[left] + weight * gains[right])
        variance = estimate_variance + STEP_NOISE**2

        is_outlier = not is_first and error**2 > OUTLIER_DEVIATIONS**2 * variance
        if is_outlier:  # a stall or a change of load, not of shape
            self._shift_logs(OUTLIER_WEIGHT * min(error, math.log(MAX_SLOWDOWN)))
            return

        knots = zip(self._logs, gains.tolist(), strict=True)
        logs = [value + gain * error / variance for value, gain in knots]
        explained = (gains / variance)[:, None] * gains
        self._covariance = self._covariance + self._drift - explained
        self._set_logs(non_decreasing(logs))

    @property
    def _logs(self) -> list[float]:
        return list(map(math.log, self._seconds))

    def _set_logs(self, logs: list[float]) -> None:
        self._seconds = list(map(math.exp, logs))

    def _shift_logs(self, shift: float) -> None:
        self._set_logs([value + shift for value in self._logs])

    def _random_walk(self, level: float, slope: float) -> NDArray[np.float64]:
        """Return the covariance of a common error, plus one that accumulates with the logarithm of the rows."""
        distances = [math.log(rows / self._rows[0]) for rows in self._rows]
        shared_distance: NDArray[np.float64] = np.minimum.outer(distances, distances)
        return level**2 + slope**2 * shared_distance

    def _neighbours(self, rows: float) -> tuple[int, int, float]:
        """Return the knots around ``rows``, and the weight of the right one."""
        right = min(bisect_left(self._rows, rows), len(self._rows) - 1)
        left = max(0, right - 1)
        span = self._rows[right] - self._rows[left]
        if not span:  # at or before the first knot
            return left, right, 1.0
        weight = (rows - self._rows[left]) / span
        return left, right, min(1.0, weight)
