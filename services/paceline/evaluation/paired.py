"""Ratios of speeds that were measured in turns on the same requests, with their confidence intervals."""

import heapq
import math
import statistics
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass

MIN_TURNS = 4  # fewer say too little about their own spread
OUTLIER_DEVIATIONS = 6.0  # median absolute deviations, which is four standard deviations of a normal distribution
MAX_OUTLIER_SHARE = 0.1


@dataclass(frozen=True, slots=True)
class Timings:
    """The output tokens and the summed request time of each turn. The field names are JSON keys."""

    tokens: Sequence[float]
    seconds: Sequence[float]

    @property
    def rate(self) -> float:
        return sum(self.tokens) / sum(self.seconds) if any(self.seconds) else 0.0

    def first(self, num_turns: int) -> Timings:
        return Timings(self.tokens[:num_turns], self.seconds[:num_turns])

    def without(self, turns: Collection[int]) -> Timings:
        kept = [turn for turn in range(len(self.tokens)) if turn not in turns]
        return Timings([self.tokens[turn] for turn in kept], [self.seconds[turn] for turn in kept])

    def influences(self) -> list[float]:
        """Return what each turn contributes to the logarithm of the rate. They add up to 0."""
        tokens, seconds = sum(self.tokens), sum(self.seconds)
        return [count / tokens - time / seconds for count, time in zip(self.tokens, self.seconds, strict=True)]


def margin(numerators: Sequence[Timings], denominators: Sequence[Timings], confidence: float = 0.95) -> float | None:
    """Return the factor that a ratio of products of rates is known to (delta method), or None without enough data."""
    num_turns = len(numerators[0].tokens)
    if num_turns < MIN_TURNS or not all(timings.rate for timings in (*numerators, *denominators)):
        return None
    standard_error = statistics.stdev(_deviations(numerators, denominators)) * math.sqrt(num_turns)
    return math.exp(standard_error * t_quantile(confidence, num_turns - 1))


def outliers(numerators: Sequence[Timings], denominators: Sequence[Timings]) -> list[int]:
    """Return the few turns whose own ratio is far from the others', as when the machine stalled in one request."""
    if not all(all(timings.tokens) and all(timings.seconds) for timings in (*numerators, *denominators)):
        return []

    def log_rates(series: Sequence[Timings], turn: int) -> float:
        return sum(math.log(timings.tokens[turn] / timings.seconds[turn]) for timings in series)

    turns = range(len(numerators[0].tokens))
    ratios = [log_rates(numerators, turn) - log_rates(denominators, turn) for turn in turns]
    middle = statistics.median(ratios)
    distances = [abs(ratio - middle) for ratio in ratios]
    limit = OUTLIER_DEVIATIONS * statistics.median(distances)
    farthest = heapq.nlargest(int(MAX_OUTLIER_SHARE * len(turns)), turns, distances.__getitem__)
    return [turn for turn in farthest if distances[turn] > limit]


def t_quantile(confidence: float, degrees_of_freedom: int) -> float:
    """Approximate Student's two-sided quantile, as in Prescott (Biometrika 61, 1974)."""
    normal = statistics.NormalDist().inv_cdf((1 + confidence) / 2)
    exponent = normal**2 * (degrees_of_freedom - 1.5) / (degrees_of_freedom - 1) ** 2
    return math.sqrt(degrees_of_freedom * math.expm1(exponent))


def _deviations(numerators: Sequence[Timings], denominators: Sequence[Timings]) -> list[float]:
    return [above - below for above, below in zip(_sums(numerators), _sums(denominators), strict=True)]


def _sums(series: Iterable[Timings]) -> list[float]:
    return [sum(turn) for turn in zip(*(timings.influences() for timings in series), strict=True)]
