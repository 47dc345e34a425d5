"""What draft tokens add to a verifier's step at its current load."""

from collections.abc import Callable
from functools import cached_property
from itertools import pairwise, repeat

from paceline.speculation.pricing import Prices

PRICED_POSITIONS = 8  # priced one by one
LONG_DRAFT_LENGTHS = (15, 31, 63)  # later positions share the lowest mean price up to one of these
MIN_PRICE_RISE = 0.05  # tokens per row beyond that length; a smaller rise is not worth longer draft requests
BEST_ACCEPTANCE = 0.9  # drafts that break even only above this rate gain less than requesting them costs


class StepCosts:
    """Verify times of a batch whose requests all draft the same number of tokens.

    Args:
        step_s: maps a step's rows to its duration; returns 0 before any measurement.
        batch_size: requests in the step.
    """

    def __init__(self, step_s: Callable[[float], float], batch_size: float = 1.0) -> None:
        self._step_s = step_s
        self.batch_size = batch_size

    def per_request_s(self, draft_tokens: float) -> float:
        """One request's share of a step in which each verifies this many draft tokens."""
        return self._step_s(self.batch_size * (1 + draft_tokens)) / self.batch_size

    @cached_property
    def plain_step_s(self) -> float:
        return self._step_s(self.batch_size)

    @cached_property
    def plain(self) -> Prices:
        """The time per token without speculation, and the time that each draft token adds."""
        shares = [self.per_request_s(count) for count in range(PRICED_POSITIONS + 1)]
        rows_s = [max(0.0, after - before) for before, after in pairwise(shares)]
        later_s, length = min(
            ((self.per_request_s(k) - shares[-1]) / (k - PRICED_POSITIONS), k) for k in LONG_DRAFT_LENGTHS
        )
        rows_s.append(max(0.0, later_s))
        if length < (longest := LONG_DRAFT_LENGTHS[-1]):
            beyond_s = (self.per_request_s(longest) - self.per_request_s(length)) / (longest - length)
            if beyond_s - later_s > MIN_PRICE_RISE * shares[0]:
                rows_s += [*repeat(rows_s[-1], length - len(rows_s)), beyond_s]
        return Prices(shares[0], tuple(rows_s))

    @cached_property
    def compute_bound(self) -> bool:
        """Whether a draft token costs nearly a whole token. Requesting drafts would then only delay the batch."""
        return not self.plain.best_prefix(repeat(BEST_ACCEPTANCE, PRICED_POSITIONS))[0]
