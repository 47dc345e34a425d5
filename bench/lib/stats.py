"""Statistics of paired timings: medians, ratios pair by pair, and 95 % intervals."""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from scipy import stats as scipy_stats

MIN_REPEATS = 5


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
    """Geometric mean of the pairwise ratios, with a t interval on their logarithms.

    Raises ValueError with fewer than five pairs: an interval from less means nothing.
    """
    if len(numerator) != len(denominator) or len(numerator) < MIN_REPEATS:
        raise ValueError(f"expected at least {MIN_REPEATS} pairs, got {len(numerator)} and {len(denominator)}")
    logs = [math.log(a / b) for a, b in zip(numerator, denominator, strict=True)]
    mean = statistics.fmean(logs)
    spread = statistics.stdev(logs) / math.sqrt(len(logs))
    reach = float(scipy_stats.t.ppf(0.975, len(logs) - 1)) * spread
    return Interval(math.exp(mean), math.exp(mean - reach), math.exp(mean + reach))


def median(values: Sequence[float]) -> Interval | float | None:
    """The median with a distribution-free interval from order statistics.

    Fewer than six values have no such 95 % interval and give the bare median; no values give None.
    """
    if not values:
        return None
    ordered, middle = sorted(values), statistics.median(values)
    rank = int(scipy_stats.binom.ppf(0.025, len(values), 0.5))
    return Interval(middle, ordered[rank - 1], ordered[-rank]) if rank else middle


def interleaved(repeats: int, *works: Callable[[], object]) -> list[list[float]]:
    """Seconds of each work, run in turn (A B A B …) after one warm-up of each: a drifting machine drifts for all."""
    for work in works:
        work()
    seconds: list[list[float]] = [[] for _ in works]
    for _ in range(repeats):
        for work, taken in zip(works, seconds, strict=True):
            taken.append(timed(work))
    return seconds


def timed(work: Callable[[], object]) -> float:
    """Seconds a work takes."""
    started = time.perf_counter()
    work()
    return time.perf_counter() - started


def spread(values: Sequence[float]) -> str:
    """Median and range, for people."""
    return f"{statistics.median(values):.3g} ({min(values):.3g}–{max(values):.3g})"


def millis(seconds: Sequence[float]) -> str:
    """``spread`` in milliseconds."""
    return spread([1e3 * each for each in seconds])


def bars(met: Mapping[str, bool]) -> bool:
    """Print bars that need no interval; whether there are any and all are met."""
    for words, holds in met.items():
        print(f"bar: {words} {'met' if holds else 'MISSED'}", flush=True)
    return bool(met) and all(met.values())


def at_most(name: str, estimate: Interval | float | None, bar: float) -> bool:
    """Print an upper bar; whether the estimate meets it. None stands for no data, which fails."""
    return _judge(f"{name} at most {bar:g}", estimate, lambda value: value <= bar)


def at_least(name: str, estimate: Interval | float | None, bar: float) -> bool:
    """Print a lower bar; whether the estimate meets it. None stands for no data, which fails."""
    return _judge(f"{name} at least {bar:g}", estimate, lambda value: value >= bar)


def _judge(name: str, estimate: Interval | float | None, meets: Callable[[float], bool]) -> bool:
    """The estimate decides: judging by the favourable end of the interval would let noise pass a bar."""
    if estimate is None or not math.isfinite(estimate):
        return bars({f"{name}: no data": False})
    met = meets(float(estimate))
    straddles = isinstance(estimate, Interval) and meets(estimate.low) != meets(estimate.high)
    figure = str(estimate) if isinstance(estimate, Interval) else f"{estimate:.3g}"
    print(f"bar: {name}: {figure} {'met' if met else 'MISSED'}{' (inconclusive)' if straddles else ''}", flush=True)
    return met
