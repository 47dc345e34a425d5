"""Sizes the passes of drafting ahead from their measured times: how many branches, and how many steps.

More branches cover more rejections, but slow the steps down and so shorten the trees.
"""

import math

from paceline.common.types.moving_average import Ema
from paceline.speculation.cost import MAX_SLOWDOWN

STEP_SLACK = 1.4  # branches may lengthen the shortest possible step by this factor
MIN_STEPS_PER_INTERVAL = 6.0  # or further, while this many steps fit into one of the verifier's
HOST_SHARE = 0.35  # of the verifier's step, which the bookkeeping of one pass may take
FREE_BRANCHES = 24  # up to this many, the bookkeeping hardly depends on their number
INITIAL_WIDTH = 2.0
WIDTH_GAIN = 0.2  # exponent of the correction after each pass
SLOW_HOST_STEPS = 1.5  # a host is slow if it leaves the model idle for more steps than this in each pass
MAX_PASS_STEPS = 5  # commits, new branches and awaited drafts all wait for the end of a pass
FIT_GAIN = 0.05  # weight of the latest pass in the regression's moving averages
MIN_SPREAD = 0.05  # regularizes the regression: a standard deviation, as a fraction of the mean number of branches


class _StepTimeFit:
    """A linear regression of recent step times on the number of branches.

    Each branch reads the whole context.
    The engine's cost curve counts only rows, so it mistakes that time for a slower machine.
    """

    def __init__(self) -> None:
        self._num_branches = Ema(FIT_GAIN)
        self._step_s = Ema(FIT_GAIN)
        self._variance = Ema(FIT_GAIN, 0.0)
        self._covariance_s = Ema(FIT_GAIN, 0.0)

    def add(self, num_branches: float, step_s: float) -> None:
        more_branches = num_branches - self._num_branches.get(num_branches)
        longer_s = step_s - self._step_s.get(step_s)
        self._variance.add(more_branches**2)
        self._covariance_s.add(more_branches * longer_s)
        self._num_branches.add(num_branches)
        self._step_s.add(step_s)

    def shortest_step_s(self) -> float:
        """Return the time of a step with one branch."""
        num_branches = self._num_branches.get(1.0)
        variance = self._variance.get(0.0) + (MIN_SPREAD * num_branches) ** 2
        branch_s = max(0.0, self._covariance_s.get(0.0) / variance)
        return self._step_s.get(0.0) - branch_s * (num_branches - 1)


class PassSizer:
    def __init__(self) -> None:
        self.width = INITIAL_WIDTH  # branches per session and pass
        self._step_s = Ema(0.2)
        self._fit = _StepTimeFit()
        self._host_s = Ema(0.2)  # of a pass, while the model is idle; includes handing the trees over

    @property
    def shortest_pass_s(self) -> float:
        """0 before the first."""
        return self._step_s.get(0.0) + self._host_s.get(0.0)

    def num_steps(self, until_due_s: float, until_commits_s: float) -> int:
        """A pass ends when trees are due, or at the next commits if another step fits in after them."""
        step_s = self._step_s.get(0.0)
        host_s = self._host_s.get(0.0)
        if not step_s:
            return 1
        num_steps = int((until_due_s - host_s) / step_s)
        before_commits = max(1, math.ceil((until_commits_s - host_s) / step_s))
        after_commits = (until_due_s - 2 * host_s) / step_s - before_commits
        if until_commits_s > -step_s and after_commits >= 1:
            num_steps = before_commits
        if host_s > SLOW_HOST_STEPS * step_s:  # punctual trees would be too shallow to reach beyond the text
            num_steps = max(num_steps, int(2 * host_s / step_s))
        return min(max(1, num_steps), MAX_PASS_STEPS)

    def observe(self, step_s: float, host_s: float, num_branches: float) -> None:
        """``step_s`` and ``num_branches`` are the means over a pass's steps."""
        step_s = _clipped(step_s, self._step_s)
        self._step_s.add(step_s)
        self._fit.add(num_branches, step_s)
        self._host_s.add(_clipped(host_s, self._host_s))

    def adapt_width(
        self, num_branches: int, bookkeeping_s: float, *, best_step_s: float, interval_s: float, was_full: bool
    ) -> None:
        """``best_step_s`` is the time of one row on the engine's cost curve, as scaled to the recent steps."""
        # The regression has no slope until the number of branches has varied. Until then, the curve is the estimate.
        shortest_step_s = min(best_step_s, self._fit.shortest_step_s())
        goal_s = max(STEP_SLACK * shortest_step_s, interval_s / MIN_STEPS_PER_INTERVAL)
        load = self._step_s.get(0.0) / goal_s
        if num_branches > FREE_BRANCHES:
            load = max(load, min(bookkeeping_s / (HOST_SHARE * interval_s), MAX_SLOWDOWN))
        has_only_chains = round(self.width) == 1  # which never fill a pass
        if load > 1 or (load > 0 and (was_full or has_only_chains)):
            self.width = max(1.0, self.width / load**WIDTH_GAIN)


def _clipped(sample_s: float, average_s: Ema) -> float:
    """A sample that far exceeds the average was a stall."""
    return min(sample_s, MAX_SLOWDOWN * (average_s.value or sample_s))
