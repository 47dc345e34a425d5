"""Sizes draft steps from the engine's measured step times and the time remaining."""

import math
from bisect import bisect_right
from collections.abc import Iterable, Sequence

from paceline.speculation.cost import MAX_SLOWDOWN, CostCurve

LEARNING_RATE = 0.3  # weight of the latest step in the cost estimate
MIN_SCALE = 1e-3
SKIP_DECAY = 0.99
REFUSAL_DECAY = 0.8  # factor on the cost estimate per batch refused for lack of time


class StepBudget:
    """Fits steps into a time budget. It reads no clock: times are arguments.

    The curve is measured at start-up, possibly under different load, so it is rescaled from observed steps. A refused
    batch yields no observation, so each refusal lowers the scale: a drafter that was once slow is retried within a
    bounded number of batches. If it then proves as slow as before, the scale is restored. Otherwise a CPU drafter
    would keep delaying a much faster GPU verifier with retries.

    Args:
        curve: measured (rows, seconds) in ascending order of rows. If it is empty, steps count as free.
        step_tokens: the maximum number of rows per step.
    """

    def __init__(self, curve: Sequence[tuple[int, float]], step_tokens: int) -> None:
        assert step_tokens > 0, step_tokens
        fitted = CostCurve(curve)
        self._step_times_s = [fitted.seconds(rows) for rows in range(1, step_tokens + 1)]
        self._scale = 1.0  # current step cost relative to the curve
        self._observed_scale = 1.0  # the scale after the last step, before any decay

    def observe(self, rows: int, seconds: float) -> None:
        expected_s = self._step_times_s[min(rows, len(self._step_times_s)) - 1]
        if expected_s > 0:
            scale = max(MIN_SCALE, seconds / expected_s)
            self._scale = max(self._scale, min(scale, self._observed_scale))
            self._scale += LEARNING_RATE * (min(scale, MAX_SLOWDOWN * self._scale) - self._scale)
            self._observed_scale = self._scale

    def step_s(self, rows: int) -> float:
        """Return the estimated time of a step of ``rows`` rows."""
        return rows * self.per_row_s(rows)

    def measured_step_s(self, rows: int) -> float:
        """Like ``step_s``, but without the optimism that grows while no steps run."""
        return self.step_s(rows) * self._observed_scale / self._scale

    def per_row_s(self, rows: int) -> float:
        """Return the estimated time per row in a step of ``rows`` rows."""
        rows = max(1, min(rows, len(self._step_times_s)))
        return self._step_times_s[rows - 1] * self._scale / rows

    def min_value_s(self, values_s: Iterable[float]) -> float:
        """Return the lowest value of a row in the most profitable step. Rows of infinite value are always computed.

        Most of a step's time does not depend on its rows, so they must pay for it together rather than one by one.
        """
        ranked = sorted((value for value in values_s if value > 0), reverse=True)
        num_required = ranked.count(math.inf)
        best_profit_s, min_value_s, total_s = -self.step_s(num_required), math.inf, 0.0
        for rows, value_s in enumerate(ranked[num_required:], num_required + 1):
            total_s += value_s
            if (profit_s := total_s - self.step_s(rows)) > best_profit_s:
                best_profit_s, min_value_s = profit_s, value_s
        return min_value_s

    def skip(self) -> None:
        """Record a batch that was not worth a step. The estimate decays, so an overestimate is corrected."""
        self._scale = max(MIN_SCALE, self._scale * SKIP_DECAY)

    def refuse(self) -> None:
        """Record a batch that had no time for a step."""
        self._scale = max(MIN_SCALE, self._scale * REFUSAL_DECAY)

    def budget_s(self, budgets_s: Iterable[float]) -> float:
        """Return a batch's time budget: the smallest request budget that fits at least one step.

        Results are delivered per batch, so the most urgent request sets the deadline. One that cannot fit a single step
        is skipped, and must not cut the others short.
        """
        min_step_s = self._step_times_s[0] * self._scale
        return min((value for value in budgets_s if value >= min_step_s), default=min_step_s)

    def rows(self, remaining_s: float, remaining_steps: int, urgent_rows: int) -> int:
        """Return the row limit of the next step, or 0 if there is no time for one.

        The remaining time is split evenly over the remaining steps. If the ``urgent_rows``, which are about to yield
        drafts, do not fit in one share, they may use all of it: a few drafts are better than none.
        """
        share = self._rows_within(remaining_s / remaining_steps)
        return share if share >= urgent_rows else min(urgent_rows, self._rows_within(remaining_s))

    def _rows_within(self, seconds: float) -> int:
        return bisect_right(self._step_times_s, seconds / self._scale)
