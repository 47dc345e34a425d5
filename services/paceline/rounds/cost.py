"""The time of a step by its rows: measured at start-up, and corrected by the steps that are run."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence

KNOTS = (1, 2, 3, 4, 6, 8, 12, 16)  # rows at which a curve can bend, beside those it was measured at
RATE = 0.08  # weight of one pair of steps in the curve's shape
FAR = 0.3  # logarithm of what a pair of steps can say at most: beyond it, something else held one of them up
MAX_SLOWDOWN = 2.0  # times the estimate: a longer step was stalled, and counts as no more than this


class Ema:
    """An exponential moving average; without an initial value, the first one counts in full."""

    __slots__ = ("_alpha", "value")

    def __init__(self, alpha: float = 0.2, initial: float | None = None) -> None:
        self._alpha = alpha
        self.value = initial

    def add(self, value: float) -> None:
        self.value = value if self.value is None else self.value + self._alpha * (value - self.value)

    def get(self, default: float) -> float:
        return default if self.value is None else self.value


class CostCurve:
    """Seconds of a step, piecewise linear in its rows, never falling.

    Its level follows the steps that are run. Its shape is corrected by pairs of consecutive steps of different rows:
    they meet the same machine, so their ratio says something even where the level drifts by more.

    Args:
        points: (rows, seconds). Without any, the first step seen makes the curve, a flat one.
    """

    def __init__(self, points: Sequence[tuple[int, float]] = ()) -> None:
        measured = _rising(sorted((rows, seconds) for rows, seconds in points if rows > 0 and seconds > 0))
        between = [rows for rows in KNOTS if measured and measured[0][0] < rows < measured[-1][0]]
        self._rows = sorted({*map(float, between), *(float(rows) for rows, _ in measured)})
        self._seconds = [_initial_estimate(measured, rows) for rows in self._rows]
        self._scale = Ema()
        self._last: tuple[int, float] | None = None

    def observe(self, rows: int, seconds: float) -> None:
        """A step of so many rows took so long."""
        if rows <= 0 or seconds <= 0:
            return
        if not self._rows:
            self._rows, self._seconds = [float(rows)], [seconds]
        if self._last is not None and self._last[0] != rows:
            before, took = self._last
            surprise = math.log(seconds / took) - math.log(self._shape(rows) / self._shape(before))
            surprise = min(FAR, max(-FAR, surprise))
            self._tilt(before, rows, RATE * surprise)
        self._last = (rows, seconds)
        self._scale.add(min(seconds / self._shape(rows), MAX_SLOWDOWN * self._scale.get(math.inf)))

    def seconds(self, rows: float) -> float:
        """Expected seconds of a step; 0 when nothing is known yet."""
        return self._shape(rows) * self._scale.get(1.0) if self._rows else 0.0

    def _shape(self, rows: float) -> float:
        return _interpolated(self._rows, self._seconds, rows)

    def _tilt(self, lowered: int, raised: int, by: float) -> None:
        """Scale by exp(-by) at one row count and exp(by) at another, smoothly between them and evenly beyond."""
        span = math.log(raised / lowered)
        by *= min(1.0, abs(span))  # steps of nearly equal size differ mostly by noise
        floor = 0.0
        for index, rows in enumerate(self._rows):
            position = min(1.0, max(0.0, math.log(rows / lowered) / span))
            floor = self._seconds[index] = max(floor, self._seconds[index] * math.exp(by * (2 * position - 1)))


def _initial_estimate(measured: Sequence[tuple[int, float]], rows: float) -> float:
    # A step is bound by memory at few rows and by arithmetic at many. Interpolating the squares follows that bend,
    # where a straight line would overprice the first draft tokens.
    power = 2 if len(measured) > 1 and rows < measured[1][0] else 1
    at, took = [math.pow(count, power) for count, _ in measured], [math.pow(seconds, power) for _, seconds in measured]
    return math.pow(_interpolated(at, took, math.pow(rows, power)), 1 / power)


def _rising(points: Sequence[tuple[int, float]]) -> list[tuple[int, float]]:
    """The closest curve that never falls (pool adjacent violators, in logarithms)."""
    pools: list[tuple[list[int], float]] = []  # rows, mean logarithm
    for rows, seconds in points:
        pool, level = [rows], math.log(seconds)
        while pools and pools[-1][1] > level:
            before, other = pools.pop()
            level = (other * len(before) + level * len(pool)) / (len(before) + len(pool))
            pool = [*before, *pool]
        pools.append((pool, level))
    return [(rows, math.exp(level)) for pool, level in pools for rows in pool]


def _interpolated(rows: Sequence[float], seconds: Sequence[float], at: float) -> float:
    """Linear between points, flat before the first, and on as between the last two."""
    if at <= rows[0] or len(rows) == 1:
        return seconds[0]
    right = min(bisect_left(rows, at), len(rows) - 1)
    x, y = rows[right - 1], seconds[right - 1]
    return max(y + (seconds[right] - y) * (at - x) / (rows[right] - x), 1e-9)
