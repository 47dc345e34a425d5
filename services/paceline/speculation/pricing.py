"""The rule behind every speculation decision, with gains and costs both counted in tokens.

Time is spent on drafts only where it is expected to commit more tokens than it would without them.
"""

import math
from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Prices:
    """The cost of time on a verifier, derived from its measured steps."""

    token_s: float = 0.0  # seconds per committed token; 0 makes everything free, as when a request fixes K
    rows_s: tuple[float, ...] = (0.0,)  # seconds that each successive draft token adds to a step; the last one repeats

    def cost(self, seconds: float) -> float:
        """Convert a duration to the number of tokens that could be committed in it."""
        return seconds / self.token_s if self.token_s else 0.0

    def row_s(self, position: int) -> float:
        """Time to verify the draft token at a position, counted from 0."""
        return self.rows_s[min(position, len(self.rows_s) - 1)]

    def row_cost(self, position: int) -> float:
        return self.cost(self.row_s(position))

    def best_prefix(self, confidences: Iterable[float]) -> tuple[int, float]:
        """How many draft tokens are worth verifying, and their expected net gain.

        Args:
            confidences: for each token, the probability that it is accepted if all before it are.
        """
        # Verifiers run this between two steps, so it makes no calls per token.
        rows_s = self.rows_s
        num_priced = len(rows_s)
        token_s = self.token_s or math.inf
        best_length = 0
        best_gain = 0.0
        survival = 1.0
        gain = 0.0
        for position, confidence in enumerate(confidences):
            row_s = rows_s[position if position < num_priced else -1]
            survival *= confidence
            gain += survival - row_s / token_s
            if gain >= best_gain:
                best_length = position + 1
                best_gain = gain
        return best_length, best_gain


FREE = Prices()
