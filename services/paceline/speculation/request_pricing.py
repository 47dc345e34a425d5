"""The prices that a request's drafter works with, and the draft length of a drafter that cannot use them.

A drafter that reports confidences chooses the length itself, token by token. For the others, the router estimates
confidences by position. Both depend on past rounds alone, so they cannot change the output.
"""

from collections.abc import Sequence
from dataclasses import replace

from paceline.common.types.messages import Proposal
from paceline.common.types.moving_average import Ema
from paceline.speculation.acceptance import AcceptanceTable
from paceline.speculation.pricing import FREE, Prices
from paceline.speculation.step_costs import PRICED_POSITIONS, StepCosts

INITIAL_ACCEPTANCE = 0.6
ROUND_WEIGHT = 0.1
AHEAD_ROUNDS_PER_UPDATE = 16  # only renewals read the averages, so updating them in every round would waste time


class DrafterStats:
    """Recent rounds of all requests with one drafter and one target."""

    def __init__(self) -> None:
        self.wait_s = Ema(ROUND_WEIGHT, 0.0)
        self.verified = Ema(ROUND_WEIGHT, 0.0)
        self.accepted = Ema(ROUND_WEIGHT, 0.0)
        self.reports_confidences = False
        self.by_position = AcceptanceTable((INITIAL_ACCEPTANCE,) * PRICED_POSITIONS)  # the last covers later ones
        self._prices: tuple[StepCosts | None, Prices] = None, FREE

    def prices(self, costs: StepCosts) -> Prices:
        """Return prices at the measured speculative speed. At a higher speed, the same delay costs more tokens."""
        if self._prices[0] is not costs:  # once for all requests of a step
            round_s = self.wait_s.get(0.0) / costs.batch_size + costs.per_request_s(self.verified.get(0.0))
            token_s = min(costs.plain.token_s, round_s / (1 + self.accepted.get(0.0)))
            self._prices = costs, Prices(token_s, costs.plain.rows_s)
        return self._prices[1]


class RequestPricing:
    """Belongs to one request and one drafter."""

    def __init__(self, stats: DrafterStats) -> None:
        self.stats = stats
        self._acceptance = stats.by_position.new_session()
        self._accepted = Ema(ROUND_WEIGHT, stats.accepted.get(0.0))
        self._verified = Ema(ROUND_WEIGHT, stats.verified.get(0.0))
        self._ahead_rounds: list[tuple[int, int]] = []  # the arguments of ``observe_ahead``, until averaged

    def prices(self, costs: StepCosts) -> Prices:
        """Return prices at this request's own speed: a token of predictable text saves less time than a hard one."""
        shared = self.stats.prices(costs)
        mean_verified = self.stats.verified.get(0.0)
        extra_rows_s = (self._verified.get(0.0) - mean_verified) * shared.row_s(int(mean_verified))
        round_s = shared.token_s * (1 + self.stats.accepted.get(0.0)) + extra_rows_s
        token_s = min(costs.plain.token_s, round_s / (1 + self._accepted.get(0.0)))
        return Prices(token_s, shared.rows_s) if token_s > 0 else shared

    def draft_length(self, max_tokens: int, prices: Prices) -> int:
        if self.stats.reports_confidences or not max_tokens:
            return max_tokens
        return max(1, prices.best_prefix(map(self._acceptance.probability, _buckets(max_tokens)))[0])

    def with_confidences(self, proposal: Proposal, text: Sequence[int]) -> Proposal:
        """Return a proposal that continues ``text`` with confidences, estimating any that it lacks."""
        if not proposal.tokens:
            return proposal
        self.stats.reports_confidences = bool(proposal.confidence)
        if proposal.confidence:
            return proposal
        self._acceptance.begin_round(text, len(text))
        confidence = tuple(map(self._acceptance.add, proposal.tokens, _buckets(len(proposal.tokens))))
        return replace(proposal, confidence=confidence)

    def observe(self, verified: float, accepted: float, wait_s: float, num_rounds: int = 1) -> None:
        self._verified.add_repeated(verified, num_rounds)
        self._accepted.add_repeated(accepted, num_rounds)
        self.stats.verified.add_repeated(verified, num_rounds)
        self.stats.accepted.add_repeated(accepted, num_rounds)
        self.stats.wait_s.add_repeated(wait_s, num_rounds)

    def observe_ahead(self, verified: int, accepted: int) -> None:
        self._ahead_rounds.append((verified, accepted))
        if len(self._ahead_rounds) >= AHEAD_ROUNDS_PER_UPDATE:
            self.average_ahead_rounds()

    def average_ahead_rounds(self) -> None:
        """Call this when the request ends too, or short ones would never count."""
        if count := len(self._ahead_rounds):
            verified, accepted = zip(*self._ahead_rounds, strict=True)
            self._ahead_rounds.clear()
            self.observe(sum(verified) / count, sum(accepted) / count, 0.0, count)


def _buckets(num_tokens: int) -> list[int]:
    return [min(position, PRICED_POSITIONS - 1) for position in range(num_tokens)]
