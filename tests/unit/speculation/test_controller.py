"""The speculation controller in simulated rounds. Times are in steps of plain decoding."""

import random
from dataclasses import dataclass, field
from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st
from paceline.router.rounds.cohorts import Cohorts
from paceline.speculation.controller import (
    DECAY,
    MAX_PRIOR,
    STALL_INTERVAL,
    STALL_LOSS,
    DraftedRound,
    DrafterStats,
    PrefillState,
    SpeculationController,
    StepCosts,
)
from paceline.speculation.cost import CostCurve
from paceline.speculation.pricing import FREE, Prices
from paceline.types.messages import Proposal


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
    controller: SpeculationController = field(default_factory=lambda: SpeculationController(DrafterStats()))
    seconds: float = 0.0
    tokens: int = 0
    asked: list = field(default_factory=list)
    text: list = field(default_factory=list)  # every draft token is 0

    def run(self, acceptable, tokens):
        end = self.tokens + tokens
        while self.tokens < end:
            announced = self.controller.speculates
            k = self.controller.next_round(8, self.controller.prices(self.step))
            assert bool(k) == announced  # the verifier holds back hidden states by this announcement
            k = k if self.fixed_k is None else self.fixed_k
            accepted = min(k, acceptable(self.tokens))
            self.seconds += self.step.per_request_s(k) + bool(k) * self.wait_s / self.step.batch_size
            self.controller.with_confidences(Proposal((0,) * k), self.text)
            self.text += [0] * accepted + [1]
            if k:
                self.controller.observe(DraftedRound(self.wait_s, k, accepted), self.step)
            self.tokens += 1 + accepted
            self.asked.append(k)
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
    best = max(Request(step, fixed_k=k).run(geometric(rate), 3000).rate for k in range(9))
    assert Request(step).run(geometric(rate), 3000).rate > 0.94 * best


@given(
    pattern=st.lists(st.integers(0, 8), min_size=1, max_size=40),
    wait_s=st.floats(0, 4),
    row_s=st.floats(0, 0.3),
    tokens=st.integers(1, 400),
)
def test_the_loss_is_bounded_on_any_text(pattern, wait_s, row_s, tokens):
    request = Request(costs(row_s), wait_s).run(lambda position: pattern[position % len(pattern)], tokens)
    one_round = wait_s + 8 * row_s
    excused = max(0, one_round - STALL_LOSS) * (1 + sum(map(bool, request.asked)) // STALL_INTERVAL)
    assert request.seconds - request.tokens <= (MAX_PRIOR + one_round) * (1 + DECAY * len(request.asked)) + excused


def test_it_stops_on_unpredictable_text_and_resumes_when_drafts_pay():
    request = Request().run(lambda position: 0, 1000)
    assert request.rate > 0.975
    assert all(request.run(lambda position: 8, 300).asked[-30:])


def test_one_stalled_round_does_not_stop_a_request_even_of_a_poor_drafter():
    stats = Request().run(lambda position: 0, 3000).controller.stats
    controller = SpeculationController(stats)
    controller.observe(DraftedRound(wait_s=1000, verified=0, accepted=0), costs())
    assert controller.next_round(8, stats.prices(costs())) > 0


def test_a_request_that_stopped_in_a_large_batch_resumes_when_the_batch_has_halved():
    controller = SpeculationController(DrafterStats())
    while controller.speculates:
        controller.observe(DraftedRound(wait_s=1, verified=0, accepted=0), costs(batch_size=16))
    controller.update_load(9)
    assert not controller.speculates
    controller.update_load(8)
    assert controller.speculates


@pytest.mark.parametrize("prefill", [PrefillState.DONE, PrefillState.RUNNING])
def test_a_probe_is_repeated_if_the_draft_model_was_catching_up(prefill):
    controller = Request().run(lambda position: 0, 100).controller
    while not controller.next_round(8, costs().plain):
        pass
    controller.observe(DraftedRound(wait_s=0.3, verified=0, accepted=0, prefill=prefill), costs())
    assert controller.speculates == (prefill is PrefillState.RUNNING)


def test_an_unlucky_start_does_not_stop_a_request():
    assert all(Request(costs(0.25)).run(lambda position: 3 * (position > 3), 64).asked)


def test_a_drafter_with_confidences_chooses_its_own_length():
    controller = SpeculationController(DrafterStats())
    assert controller.next_round(8, costs(0.3).plain) == 2
    proposal = Proposal((5, 6), confidence=(0.9, 0.2))
    assert controller.with_confidences(proposal, [1]) == proposal
    assert controller.next_round(8, costs(0.3).plain) == 8


def test_a_drafter_without_confidences_is_given_calibrated_ones():
    request = Request(fixed_k=3).run(geometric(0.85), 6000)
    newcomer = SpeculationController(request.controller.stats)
    assert newcomer.with_confidences(Proposal((0, 0, 0)), []).confidence == pytest.approx((0.85,) * 3, abs=0.08)


def test_an_unlucky_request_keeps_drafting_in_a_batch_that_gains():
    stats = DrafterStats()
    unlucky, others = SpeculationController(stats), SpeculationController(stats)
    for _ in range(50):
        unlucky.observe(DraftedRound(wait_s=0.5, verified=1, accepted=0), costs(0.01, batch_size=8))
        for _ in range(7):
            others.observe(DraftedRound(wait_s=0.5, verified=3, accepted=3), costs(0.01, batch_size=8))
    assert unlucky.speculates


def test_a_token_of_predictable_text_is_worth_less_time():
    stats = DrafterStats()
    easy, hard = SpeculationController(stats), SpeculationController(stats)
    for _ in range(50):
        easy.observe(DraftedRound(wait_s=0.1, verified=6, accepted=6), costs(0.01))
        hard.observe(DraftedRound(wait_s=0.1, verified=2, accepted=1), costs(0.01))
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
