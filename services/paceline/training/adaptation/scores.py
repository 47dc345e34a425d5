"""Compares drafts on the same held-out conversations."""

import math
from collections.abc import Mapping
from dataclasses import dataclass

MIN_SCORED = 2  # conversations; a single one gives no interval
# The 97.5th percentile of Student's t distribution, by degrees of freedom.
_T_QUANTILES = {1: 12.71, 2: 4.3, 3: 3.18, 4: 2.78, 5: 2.57, 6: 2.45, 8: 2.31, 10: 2.23, 15: 2.13, 20: 2.09}


@dataclass(frozen=True, slots=True)
class Gain:
    """A ratio of accepted lengths, and the half-width of its 95 % interval."""

    ratio: float
    margin: float

    def __str__(self) -> str:
        return f"{self.ratio - 1:+.1%} ± {self.margin:.1%}"


@dataclass(frozen=True, slots=True)
class Score:
    num_tokens: int
    rounds: Mapping[str, int]  # that the answers take, by conversation

    @property
    def accepted_length(self) -> float:
        return self.num_tokens / max(1, sum(self.rounds.values()))

    def gain_over(self, other: Score) -> Gain:
        """Pairs the scores by conversation, because answers to one prompt are not independent."""
        ratio = self.accepted_length / other.accepted_length
        count = len(self.rounds)
        if count < MIN_SCORED:
            return Gain(ratio, math.inf)
        squares = sum((other.rounds[name] - ratio * rounds) ** 2 for name, rounds in self.rounds.items())
        standard_error = math.sqrt(squares * count / (count - 1)) / sum(self.rounds.values())
        quantile = min(value for degrees, value in _T_QUANTILES.items() if degrees < count)
        return Gain(ratio, quantile * standard_error)
