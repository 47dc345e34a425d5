"""Statistics of paired timings: medians, pairwise ratios and 95 % intervals, and the bars that judge them."""

import math
import operator
import statistics
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

from scipy import stats as scipy_stats

from bench.lib import limits

MIN_REPEATS = 5
BOUNDS: dict[str, Callable[[float, float], bool]] = {"at most": operator.le, "at least": operator.ge}


@dataclass(frozen=True, slots=True)
class Interval:
    """An estimate and its 95 % interval."""

    value: float
    low: float
    high: float

    def __float__(self) -> float:
        return float(self.value)

    def __str__(self) -> str:
        return f"{self.value:.3g} [{self.low:.3g}, {self.high:.3g}]"


def ratio(numerator: Sequence[float], denominator: Sequence[float]) -> Interval:
    """Return the geometric mean of the pairwise ratios, with a t interval on their logarithms.

    Raises ValueError with fewer than five pairs, which are too few for a useful interval.
    """
    if len(numerator) != len(denominator) or len(numerator) < MIN_REPEATS:
        raise ValueError(f"expected at least {MIN_REPEATS} pairs, got {len(numerator)} and {len(denominator)}")
    logs = [math.log(a / b) for a, b in zip(numerator, denominator, strict=True)]
    mean = statistics.fmean(logs)
    standard_error = statistics.stdev(logs) / math.sqrt(len(logs))
    margin = float(scipy_stats.t.ppf(0.975, len(logs) - 1)) * standard_error
    return Interval(math.exp(mean), math.exp(mean - margin), math.exp(mean + margin))


def median(values: Sequence[float]) -> Interval | float | None:
    """Return the median with a distribution-free interval from order statistics.

    Fewer than six values have no such 95 % interval and give the bare median; no values give None.
    """
    if not values:
        return None
    ordered = sorted(values)
    middle = statistics.median(values)
    rank = int(scipy_stats.binom.ppf(0.025, len(values), 0.5))
    return Interval(middle, ordered[rank - 1], ordered[-rank]) if rank else middle


def alternating[T](turn: int, sides: Iterable[T]) -> list[T]:
    """Reverse the order on odd turns, so that drift and warm caches favour no side."""
    return list(sides)[:: -1 if turn % 2 else 1]


def interleaved(repeats: int, *works: Callable[[], object]) -> list[list[float]]:
    """Time the functions in turn (A B A B …) after one warm-up each, so that machine drift affects all equally."""
    for work in works:
        work()
    seconds: list[list[float]] = [[] for _ in works]
    for _ in range(repeats):
        for work, timings in zip(works, seconds, strict=True):
            timings.append(timed(work))
    return seconds


def timed(work: Callable[[], object]) -> float:
    """Return the duration of a call in seconds."""
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def spread(values: Sequence[float]) -> str:
    """Format the median and the range."""
    return f"{statistics.median(values):.3g} ({min(values):.3g}–{max(values):.3g})"


def millis(seconds: Sequence[float]) -> str:
    """Format the median and the range of durations in milliseconds."""
    return spread([1e3 * value for value in seconds])


def bars(met: Mapping[str, bool]) -> bool:
    """Print conditions that must hold, and return whether there is at least one and all are met."""
    for description, holds in met.items():
        print(f"bar: {description} {'met' if holds else 'MISSED'}", flush=True)
    return bool(met) and all(met.values())


def at_most(name: str, estimate: Interval | float | None, bound: float) -> bool:
    """Print a condition, and return whether it holds. None means no data, which fails.

    An entry in ``bench/limits.yaml`` replaces the bound in that decision.
    """
    return _judge(name, estimate, "at most", bound, required=True)


def at_least(name: str, estimate: Interval | float | None, bound: float) -> bool:
    """Like ``at_most``, for a figure that must be high."""
    return _judge(name, estimate, "at least", bound, required=True)


def goal_at_most(name: str, estimate: Interval | float | None, goal: float) -> bool:
    """Print whether a figure meets its goal. Return False only without data, or beyond its regression limit."""
    return _judge(name, estimate, "at most", goal, required=False)


def goal_at_least(name: str, estimate: Interval | float | None, goal: float) -> bool:
    """Like ``goal_at_most``, for a figure that should be high."""
    return _judge(name, estimate, "at least", goal, required=False)


def _judge(name: str, estimate: Interval | float | None, bound: str, goal: float, *, required: bool) -> bool:
    """Judge by the point estimate, because the favourable end of the interval would let noise pass a bar."""
    label = f"{name} {bound} {goal:g}"
    if estimate is None or not math.isfinite(estimate):
        return bars({f"{label}: no data": False})
    meets = BOUNDS[bound]
    met = meets(float(estimate), goal)
    figure = str(estimate) if isinstance(estimate, Interval) else f"{estimate:.3g}"
    line = f"bar: {label}: {figure} {'met' if met else 'MISSED'}"
    if isinstance(estimate, Interval) and meets(estimate.low, goal) != meets(estimate.high, goal):
        line += " (inconclusive)"
    current = limits.current()
    limit = current.find(name)
    if limit is None:
        failed = required and not met
        print(f"{line}; FAILED" if failed else line, flush=True)
        return not failed
    within = meets(float(estimate), limit)
    print(f"{line}; {limit_verdict(limit, within=within, enforced=current.enforced)}", flush=True)
    return within or not current.enforced


def limit_verdict(limit: float, *, within: bool, enforced: bool) -> str:
    if not enforced:
        return f"its limit of {limit:g} applies only to a full run"
    return f"{'within' if within else 'REGRESSED beyond'} its limit of {limit:g}"
