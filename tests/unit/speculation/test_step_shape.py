"""A step's widths and a head's depth follow their prices."""

import math
import random

import pytest
from paceline.speculation.head import DraftRates
from paceline.speculation.step_shape import RowOffer, StepPrices, StepProfile, StepShape

POINTS = ((1, 0.007), (128, 0.0075), (256, 0.009), (512, 0.014), (1024, 0.026))
WIDTHS = (0, 1, 3, 7, 15, 31)
DEPTHS = (1, 3, 5, 7)
NONE = RowOffer(0)


def offer(count, rate):
    return RowOffer(count, tuple(rate ** (position + 1) for position in range(count)))


def prices(ragged_s=math.inf, head_share=0.04):
    return StepPrices(StepProfile(POINTS, head_share, ragged_s))


@pytest.mark.parametrize(
    ("offers", "width"),
    [
        ([NONE] * 64, 0),
        ([offer(31, 0.99)], 31),
        ([offer(7, 0.9)] * 64, 7),
        ([offer(31, 0.99), *[offer(3, 0.8)] * 63], 3),  # one copy does not pay for everybody's fillers
        ([offer(7, 0.3)] * 64, 1),
        ([RowOffer(2), *[NONE] * 63], 3),  # a fixed K
    ],
)
def test_a_width_is_priced_by_its_padded_rows(offers, width):
    assert prices().widths(offers, WIDTHS) == [width] * len(offers)


def test_the_requests_that_fill_a_graph_count_as_rows():
    offers = [offer(15, 0.85)] * 17
    assert [prices().widths(offers, WIDTHS, size)[0] for size in (17, 64)] == [15, 3]


def test_copying_requests_get_their_own_rows_if_that_repays_leaving_the_graphs():
    offers = [*[offer(31, 0.99)] * 2, *[offer(3, 0.8)] * 30, RowOffer(2)]
    assert prices(ragged_s=0.0007).widths(offers, WIDTHS[:4]) == [31, 31, *[3] * 30, 2]
    assert set(prices(ragged_s=0.01).widths(offers, WIDTHS[:4])) == {3}


def test_without_graphs_only_the_drafts_that_pay_are_verified():
    widths = prices().widths([offer(7, 0.95), offer(7, 0.2)] * 64, ())
    assert (widths[0], widths[1]) == (6, 0)
    assert StepPrices(StepProfile()).widths([offer(7, 0.2), NONE, RowOffer(2)], ()) == [7, 0, 2]


@pytest.mark.parametrize(
    ("rate", "num_requests", "usage", "depth"),
    [(0.8, 1, 1.0, 7), (0.5, 1, 1.0, 3), (0.8, 1, 0.2, 3), (0.8, 1, 0.0, 1), (0.6, 256, 1.0, 1)],
)
def test_a_head_runs_only_the_steps_that_pay(rate, num_requests, usage, depth):
    assert prices().head_depth(DEPTHS, offer(7, rate).survival, num_requests, usage) == depth


@pytest.mark.parametrize(("width_s", "width"), [(0.0, 15), (0.03, 3)], ids=["reading", "arithmetic"])
def test_long_contexts_make_rows_cheaper_unless_each_row_pays_for_them(width_s, width):
    learned, offers, rng = prices(), [offer(15, 0.8)] * 32, random.Random(0)
    assert learned.widths(offers, WIDTHS)[0] == 7
    for _ in range(300):
        rows, seconds = rng.choice(POINTS[1:4])
        learned.observe(StepShape(32, rows, is_ragged=False), 1, seconds + 0.06 + width_s * (rows / 32 - 1))
    assert learned.widths(offers, WIDTHS)[0] == width


def test_a_cost_that_begins_at_one_width_is_not_spread_over_the_others():
    """Above seven drafts, Triton's attention no longer splits a long context among multiprocessors."""
    learned, rng = prices(), random.Random(0)
    for _ in range(1500):
        width = rng.choice(WIDTHS[1:])
        learned.observe(StepShape(1, width + 1, is_ragged=False), 1, 0.01 + 0.004 * (width > 7))
    estimates = [learned.seconds(StepShape(1, width + 1, is_ragged=False), 1) for width in (1, 7, 15, 31)]
    assert estimates == pytest.approx([0.01, 0.01, 0.014, 0.014], rel=0.02)
    assert [learned.widths([offer(31, rate)], WIDTHS)[0] for rate in (0.8, 0.95)] == [7, 31]


def test_a_run_that_has_lasted_is_expected_to_go_on():
    rates = DraftRates()
    for num_accepted in (0, 1, 2, 24) * 200:
        rates.observe(24, num_accepted)
    survival = rates.survival(24)
    assert (survival[0], survival[23]) == pytest.approx((0.75, 0.25), abs=0.03)


def test_a_heads_rates_are_learned_and_fade_when_it_is_not_verified():
    rates, rng = DraftRates(), random.Random(0)
    for _ in range(4000):
        right = [rng.random() < chance for chance in (0.5, 0.9, 0.9)]
        rates.observe(3, [*right, False].index(False))
    assert rates.survival(3) == pytest.approx((0.5, 0.45, 0.405), abs=0.02)
    for _ in range(3000):
        rates.end_step()
    assert rates.survival(2) == pytest.approx(DraftRates().survival(2), abs=0.01)
