"""Measures step time by row count on a machine that may be busy.

Interference comes in bursts: a neighbour that loads its model makes steps several times slower. Row counts are
therefore measured in interleaved passes, and the minimum time counts. A row count is settled, and left out of later
passes, when two runs after the warm-up are close to its minimum and that minimum is plausible: more rows are never
faster, and twice the rows never take longer than two steps.

Load can also last for a whole measurement: on one machine, the workers and the router start together. That makes rows
look so costly that no draft seems to pay, so a step on a CPU counts only the time in which its thread was running.

The times that an earlier start stored are checked briefly. A faster step disproves them. A slower one does not, since
the machine may be busy now. Disproved times that there is no budget to measure again are scaled like the others.
"""

import math
import os
from collections.abc import Callable, Sequence

QUICK_ENV = "PACELINE_QUICK_TIMING"
BUDGET_S = 1.5
CHECK_BUDGET_S = 0.5  # while no step has disproved the stored times
CLOSE_RATIO = 1.1  # a run within this factor of the minimum confirms it
JITTER_RATIO = 1.05  # tolerance of the plausibility bound
CONFIRMATIONS = 2
CONFIRMATIONS_IF_IMPLAUSIBLE = 4  # after this many, an implausible time is accepted as real
NUM_REQUIRED = 2  # this many of the smallest row counts run this many times, even over budget

Step = Callable[[], object]
Curve = tuple[tuple[int, float], ...]


def is_quick() -> bool:
    """Whether to cut start-up profiling to the minimum. Tests set this, because they load hundreds of models."""
    return os.environ.get(QUICK_ENV) == "1"


def measure(
    step_of: Callable[[int], Step],
    counts: Sequence[int],
    clock: Callable[[], float],
    *,
    cpu_clock: Callable[[], float] | None = None,
    budget_s: float = BUDGET_S,
    stored: Curve = (),
    required_rows: int = 0,
) -> Curve:
    """Return (rows, seconds per step) pairs, by ascending rows.

    A quiet machine needs three passes. A busy one stops at most one step after ``budget_s``, except that a new
    measurement always runs the two smallest row counts twice.

    Args:
        step_of: Prepares a repeatable, synchronous step with the given number of rows.
        counts: Ascending row counts. The larger ones are omitted if time runs out.
        cpu_clock: The CPU time of the calling thread, if that thread computes throughout a step.
        stored: An earlier result, which is returned unless a step is clearly faster.
        required_rows: A new measurement also runs the counts up to this one twice, whatever the budget. A slow model's
            curve would otherwise end while it is still flat, and make every larger step look cheap.
    """
    started_at = clock()
    timings = _Timings(counts)
    steps: dict[int, Step] = {}

    def stored_holds() -> bool:
        return bool(stored) and not any(0 < CLOSE_RATIO * timings.min_s(rows) < seconds for rows, seconds in stored)

    def may_run(rows: int) -> bool:
        ends_after_s = clock() + timings.min_s(rows) - started_at
        if stored_holds():
            return timings.required_in_check(rows) or ends_after_s <= min(budget_s, CHECK_BUDGET_S)
        return timings.required(rows, 0 if stored else required_rows) or ends_after_s <= budget_s

    while due := [rows for rows in timings.unsettled() if may_run(rows)]:
        for rows in filter(may_run, due):
            step = steps.get(rows) or steps.setdefault(rows, step_of(rows))
            timings.add(rows, _time_step(step, clock, cpu_clock or clock))
    return stored if stored_holds() else _corrected(stored, timings.curve())


def _corrected(stored: Curve, measured: Curve) -> Curve:
    """Take the lower of the two times, and scale the stored times of larger steps like the largest measured one."""
    stored_s = dict(stored)
    curve = [(rows, min(seconds, stored_s.get(rows, seconds))) for rows, seconds in measured]
    last_rows, last_s = curve[-1]
    scale = last_s / stored_s.get(last_rows, last_s)
    return (*curve, *((rows, scale * seconds) for rows, seconds in stored if rows > last_rows))


def _time_step(step: Step, clock: Callable[[], float], cpu_clock: Callable[[], float]) -> float:
    started_at = clock()
    cpu_before_s = cpu_clock()
    step()
    cpu_s = cpu_clock() - cpu_before_s
    elapsed_s = clock() - started_at
    # Some sandboxes count CPU time in ticks that are longer than a step.
    return cpu_s if 0 < cpu_s < elapsed_s else elapsed_s


class _Timings:
    def __init__(self, counts: Sequence[int]) -> None:
        self._counts = tuple(counts)
        self._times_s: dict[int, list[float]] = {rows: [] for rows in counts}

    def add(self, rows: int, seconds: float) -> None:
        self._times_s[rows].append(seconds)

    def curve(self) -> Curve:
        """Return the measured points. An unsettled time is capped by the bound that the others imply."""
        known = [rows for rows, times in self._times_s.items() if times]
        return tuple(
            (rows, self.min_s(rows) if self._settled(rows) else min(self.min_s(rows), self._upper_bound_s(rows)))
            for rows in known
        )

    def min_s(self, rows: int) -> float:
        """Return 0 for a row count that has not run."""
        return min(self._times_s[rows], default=0.0)

    def unsettled(self) -> list[int]:
        return [rows for rows in self._counts if not self._settled(rows)]

    def required(self, rows: int, up_to: int) -> bool:
        return (rows <= up_to or rows in self._counts[:NUM_REQUIRED]) and len(self._times_s[rows]) < NUM_REQUIRED

    def required_in_check(self, rows: int) -> bool:
        """The smallest count runs twice, since its first run is the warm-up, and the next one once."""
        return len(self._times_s[rows]) < NUM_REQUIRED - self._counts.index(rows)

    def _settled(self, rows: int) -> bool:
        num_close = sum(seconds <= CLOSE_RATIO * self.min_s(rows) for seconds in self._times_s[rows][1:])
        plausible = self.min_s(rows) <= JITTER_RATIO * self._upper_bound_s(rows)
        return num_close >= (CONFIRMATIONS if plausible else CONFIRMATIONS_IF_IMPLAUSIBLE)

    def _upper_bound_s(self, rows: int) -> float:
        """Bound the time by that of covering the rows with steps of any other measured size."""
        others = [(count, self.min_s(count)) for count, times in self._times_s.items() if times and count != rows]
        steps = (seconds * -(-rows // count) for count, seconds in others)
        return min(steps, default=math.inf)
