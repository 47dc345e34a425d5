"""Calibration of confidences, and where drafting stops."""

import random

import pytest
from paceline.common.types.messages import Proposal
from paceline.common.types.params import SamplingParams, VerificationMode
from paceline.drafters.interface import DraftRequest
from paceline.speculation.acceptance import AcceptanceTable
from paceline.speculation.length import LengthPolicy
from paceline.speculation.pricing import FREE, Prices

from tests.unit.draft.draft_kit import session

PRICES = Prices(token_s=1.0, rows_s=(0.2,))
GREEDY = SamplingParams(temperature=0)


def draft(confidences, *, prices=PRICES, sampling=GREEDY, hint=()):
    """Return the numbers of tokens drafted and sent."""
    length = LengthPolicy().new_session(session(tokens=[1], sampling=sampling))
    length.begin(DraftRequest("s", 1, len(confidences), prices=prices, hint=hint))
    drafted = 0
    while drafted < len(confidences) and length.next_token_value_s() > 0.1:
        length.add(7, confidences[drafted])
        drafted += 1
    return drafted, len(length.trim(Proposal((7,) * drafted)).tokens)


def test_drafting_stops_at_an_unlikely_token_which_is_not_sent():
    assert draft([0.99] * 8) == (8, 8)
    assert draft([0.99, 0.99, 0.1, 0.99, 0.99]) == (3, 2)


def test_a_fixed_k_is_drafted_whatever_the_confidence():
    assert draft([0.01] * 8, prices=FREE) == (8, 8)


def test_a_lookup_that_agrees_lengthens_the_draft():
    assert draft([0.7] * 8, hint=(7,) * 8)[1] > draft([0.7] * 8)[1] >= draft([0.7] * 8, hint=(9,) * 8)[1]


def test_in_rejection_mode_nothing_drawn_affects_the_length():
    sampling = SamplingParams(temperature=1, verification_mode=VerificationMode.REJECTION)
    lengths = {draft([value] * 8, sampling=sampling, hint=(token,) * 8) for value in (0.01, 0.99) for token in (7, 9)}
    assert lengths == {(3, 3)}


def test_only_drafts_up_to_the_first_mismatch_are_scored():
    table = AcceptanceTable([0.5] * 3)
    acceptance = table.new_session()
    acceptance.begin_round([1], 1)
    for bucket, token in enumerate((2, 9, 4)):
        acceptance.add(token, bucket)
    acceptance.begin_round([1, 2, 3, 4], 4)
    assert table.rate(0) > table.rate(2) == 0.5 > table.rate(1)


def test_wrong_priors_converge_to_the_true_rates():
    rng, table, truth, text = random.Random(1), AcceptanceTable([0.9, 0.1]), (0.3, 0.8), []
    acceptance = table.new_session()
    for position in range(3000):
        acceptance.begin_round(text, position)
        acceptance.add(1, position % 2)
        text.append(int(rng.random() < truth[position % 2]))
    assert [table.new_session().probability(bucket) for bucket in (0, 1)] == pytest.approx(truth, abs=0.06)
