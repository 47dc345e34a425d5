"""Prices and draft lengths in simulated rounds. Times are in steps of plain decoding."""

import random
from dataclasses import dataclass, field
from itertools import count

import pytest
from paceline.common.types.messages import Proposal
from paceline.router.rounds.workers.cohorts import Cohorts
from paceline.speculation.cost import CostCurve
from paceline.speculation.pricing import FREE, Prices
from paceline.speculation.request_pricing import DrafterStats, RequestPricing
from paceline.speculation.step_costs import StepCosts


def costs(row_s=0.1, batch_size=1):
    return StepCosts(lambda rows: 1 + row_s * (rows - 1), batch_size)


def geometric(rate, seed=1):
    rng = random.Random(seed)
    return lambda position: next(n for n in count() if rng.random() >= rate)


@dataclass
class Request:
    step: StepCosts = field(default_factory=costs)
    wait_s: float = 0.2
    fixed_k: int | None = None
    pricing: RequestPricing = field(default_factory=lambda: RequestPricing(DrafterStats()))
    seconds: float = 0.0
    tokens: int = 0
    text: list = field(default_factory=list)  # every draft token is 0

    def run(self, acceptable, tokens):
        end = self.tokens + tokens
        while self.tokens < end:
            k = self.pricing.draft_length(8, self.pricing.prices(self.step))
            k = k if self.fixed_k is None else self.fixed_k
            accepted = min(k, acceptable(self.tokens))
            self.seconds += self.step.per_request_s(k) + bool(k) * self.wait_s / self.step.batch_size
            self.pricing.with_confidences(Proposal((0,) * k), self.text)
            self.text += [0] * accepted + [1]
            if k:
                self.pricing.observe(k, accepted, self.wait_s)
            self.tokens += 1 + accepted
        return self

    @property
    def rate(self):
        return self.tokens / self.seconds


def test_a_prefix_is_worth_its_expected_tokens_minus_its_row_cost():
    prices = Prices(token_s=10, rows_s=(1, 3))
    assert prices.best_prefix([0.8, 0.5, 0.5]) == (2, pytest.approx(0.8 - 0.1 + 0.4 - 0.3))
    assert prices.best_prefix([0.05]) == (0, 0)
    assert FREE.best_prefix([0.01] * 30)[0] == 30


@pytest.mark.parametrize("batch_size", [1, 4, 16])
@pytest.mark.parametrize("rate", [0.0, 0.3, 0.6, 0.8, 0.95])
def test_it_comes_close_to_the_best_fixed_k(rate, batch_size):
    step = costs(batch_size=batch_size)
    best = max(Request(step, fixed_k=k).run(geometric(rate), 3000).rate for k in range(1, 9))
    assert Request(step).run(geometric(rate), 3000).rate > 0.94 * best


def test_a_drafter_with_confidences_chooses_its_own_length():
    pricing = RequestPricing(DrafterStats())
    assert pricing.draft_length(8, costs(0.3).plain) == 2
    proposal = Proposal((5, 6), confidence=(0.9, 0.2))
    assert pricing.with_confidences(proposal, [1]) == proposal
    assert pricing.draft_length(8, costs(0.3).plain) == 8


def test_a_drafter_without_confidences_is_given_calibrated_ones():
    request = Request(fixed_k=3).run(geometric(0.85), 6000)
    newcomer = RequestPricing(request.pricing.stats)
    assert newcomer.with_confidences(Proposal((0, 0, 0)), []).confidence == pytest.approx((0.85,) * 3, abs=0.08)


def test_a_token_of_predictable_text_is_worth_less_time():
    stats = DrafterStats()
    easy, hard = RequestPricing(stats), RequestPricing(stats)
    for _ in range(50):
        easy.observe(wait_s=0.1, verified=6, accepted=6)
        hard.observe(wait_s=0.1, verified=2, accepted=1)
    assert hard.prices(costs(0.01)).token_s > 3 * easy.prices(costs(0.01)).token_s


@pytest.mark.parametrize(
    ("seconds", "batch_size", "expected"),
    [
        (lambda rows: max(10, rows), 1, False),
        (lambda rows: max(10, rows), 16, True),
        (lambda rows: 10 + rows, 16, False),
        (lambda rows: 0.0, 16, False),  # nothing was measured yet
    ],
)
def test_a_batch_is_compute_bound_when_a_row_costs_a_whole_token(seconds, batch_size, expected):
    assert StepCosts(seconds, batch_size).compute_bound == expected


def test_the_draft_deadline_follows_the_step_time_unless_it_is_set():
    derived, fixed = (Cohorts(draft_deadline_s=value, curve=CostCurve([(1, 0.2)])) for value in (None, 0.1))
    assert derived.draft_deadline_s == pytest.approx(0.65)
    for cohorts in (derived, fixed):
        cohorts.observe_step(1, 1, 0.01)
    assert (derived.draft_deadline_s, fixed.draft_deadline_s) == pytest.approx((0.08, 0.1), rel=0.01)
