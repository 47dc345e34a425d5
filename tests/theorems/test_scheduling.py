"""Confidence-scheduled verification in rejection mode, enumerated exactly with the production scheduler.

A draft token's confidence is the highest probability of the distribution it is drawn from. So it depends on the tokens
before it, as a confidence head's does. See arXiv 2607.05147.
"""

from collections import defaultdict
from fractions import Fraction
from itertools import product

import pytest
from paceline.speculation.cost import CostCurve
from paceline.speculation.draft_scheduler import DraftOffer, admit

from tests.theorems.rejection import rejection_rule
from tests.theorems.test_rejection import DRAFTERS, TARGET

K = 3
OTHER_REQUEST = DraftOffer(2, (0.55, 0.8))
# The time that each row adds to a step, in tokens. In the first, the first draft token is expensive and the rest free.
CURVES = {
    "one stair": (0, 1.7, 0, 0, 0, 0),
    "two stairs": (0, 0.1, 0.8, 0, 0.3, 0),
    "linear": (0, 0.3, 0.3, 0.3, 0.3, 0.3),
}


def first_token_distribution(drafter, row_costs, *, budget=10, no_look_ahead):
    curve = CostCurve([(rows, 1 + sum(row_costs[: rows - 1])) for rows in range(1, len(row_costs) + 2)])
    committed = defaultdict(Fraction)
    for drafts in product(range(3), repeat=K):
        qs = [drafter(drafts[:position]) for position in range(K)]
        probability = Fraction(1)
        for q, token in zip(qs, drafts, strict=True):
            probability *= q[token]
        if not probability:
            continue
        offers = [DraftOffer(K, [float(max(q)) for q in qs], no_look_ahead), OTHER_REQUEST]
        verified, _ = admit(offers, budget, curve, 1.0).counts
        joint = rejection_rule(TARGET(()), qs[0])
        for token, unverified in enumerate(TARGET(())):
            given_draft = joint.get((drafts[0], token), 0) / qs[0][drafts[0]] if verified else unverified
            committed[token] += probability * given_draft
    return tuple(committed[token] for token in range(3))


@pytest.mark.parametrize("budget", [1, 2, 10])
@pytest.mark.parametrize("curve", CURVES)
@pytest.mark.parametrize("name", DRAFTERS)
def test_scheduling_without_look_ahead_keeps_the_targets_distribution(name, curve, budget):
    assert first_token_distribution(DRAFTERS[name], CURVES[curve], budget=budget, no_look_ahead=True) == TARGET(())


def test_catches_a_scheduler_that_looks_ahead():
    """The first token is verified only if it leads to confident successors, so the output depends on which it is."""
    assert first_token_distribution(DRAFTERS["opposite"], (0, 2.0, 0, 0, 0, 0), no_look_ahead=False) != TARGET(())
    assert first_token_distribution(DRAFTERS["opposite"], (0, 2.0, 0, 0, 0, 0), no_look_ahead=True) == TARGET(())
