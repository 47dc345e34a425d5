"""Corrects the durations of bursts for the machine's drift, which is far larger than the 2 % in question.

    corrected time = wall time × price of the burst's steps / their kernel time

All steps are priced with one table, fitted to the steps of every burst. Kernel time excludes the compute threads' waits
for a core. More or larger steps, an idle engine and preemption therefore count, while a slower machine cancels out.
So does anything else that slows the kernels themselves, such as another process evicting their caches.
"""

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import NamedTuple

import numpy as np

_ROW_KNOTS = (1, 2, 4, 8, 12, 16, 24, 32, 64, 128, 256)
_ITERATIONS = 10


class Step(NamedTuple):
    num_rows: float
    num_sampled: float
    num_sessions: float
    duration_s: float


class BurstTimes(NamedTuple):
    wall_s: float
    steps: Sequence[Step]
    preempted_s: float  # the mean over the compute threads, since the others take over a preempted one's tasks

    @property
    def kernel_s(self) -> float:
        return sum(step.duration_s for step in self.steps) - self.preempted_s


def corrected_by_side(times: Mapping[str, Sequence[BurstTimes]]) -> dict[str, list[float]]:
    seconds = iter(corrected_s([burst for bursts in times.values() for burst in bursts]))
    return {side: list(islice(seconds, len(bursts))) for side, bursts in times.items()}


def corrected_s(bursts: Sequence[BurstTimes]) -> list[float]:
    """Fit the table and each burst's slowdown in turn, so that drift does not bend the table."""
    if any(burst.preempted_s > burst.kernel_s for burst in bursts):
        raise RuntimeError("the compute threads mostly waited for a core; run this on a quiet machine")
    steps = np.array([step for burst in bursts for step in burst.steps])
    rows, sampled, sessions, durations_s = steps.T
    owners = np.repeat(np.arange(len(bursts)), [len(burst.steps) for burst in bursts])
    knots = [*(knot for knot in _ROW_KNOTS if knot < rows.max()), rows.max()]
    by_knot = [np.interp(rows, knots, unit) for unit in np.eye(len(knots))]
    terms = np.column_stack([*by_knot, sampled, sessions])
    prices_s = durations_s
    for _ in range(_ITERATIONS):
        slowdowns = np.bincount(owners, durations_s) / np.bincount(owners, prices_s)
        weights = 1 / np.sqrt(np.maximum(prices_s, durations_s.min()))
        table = np.linalg.lstsq(terms * weights[:, None], weights * durations_s / slowdowns[owners], rcond=None)[0]
        prices_s = terms @ table
    totals_s = np.bincount(owners, prices_s)
    return [burst.wall_s * float(total_s) / burst.kernel_s for burst, total_s in zip(bursts, totals_s, strict=True)]
