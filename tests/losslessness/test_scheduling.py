"""Trimming by confidence in rejection mode, enumerated exactly with the production scheduler.

A draft token's confidence is the highest probability of the distribution it is drawn from. So it depends on the tokens
before it, as a confidence head's does. See arXiv 2607.05147.
"""

from collections import defaultdict
from fractions import Fraction
from itertools import product

import pytest
from paceline.speculation.draft_scheduler import DraftOffer, select

from tests.losslessness.rejection import rejection_rule
from tests.losslessness.test_rejection import DRAFTERS, TARGET

K = 3
OTHER_REQUEST = DraftOffer(2, (0.55, 0.8))


def first_token_distribution(drafter, budget, scheduler=select):
    committed = defaultdict(Fraction)
    for drafts in product(range(3), repeat=K):
        qs = [drafter(drafts[:position]) for position in range(K)]
        probability = Fraction(1)
        for q, token in zip(qs, drafts, strict=True):
            probability *= q[token]
        if not probability:
            continue
        offers = [DraftOffer(K, [float(max(q)) for q in qs]), OTHER_REQUEST]
        verified, _ = scheduler(offers, budget)
        joint = rejection_rule(TARGET(()), qs[0])
        for token, unverified in enumerate(TARGET(())):
            given_draft = joint.get((drafts[0], token), 0) / qs[0][drafts[0]] if verified else unverified
            committed[token] += probability * given_draft
    return tuple(committed[token] for token in range(3))


@pytest.mark.parametrize("budget", [1, 2, 10])
@pytest.mark.parametrize("name", DRAFTERS)
def test_scheduling_without_look_ahead_keeps_the_targets_distribution(name, budget):
    assert first_token_distribution(DRAFTERS[name], budget) == TARGET(())


def test_catches_a_scheduler_that_looks_ahead():
    """The first token is verified only if it leads to confident successors, so the output depends on which it is."""
    drafter = DRAFTERS["opposite"]
    highest = max(float(max(drafter((token,)))) for token in range(3))

    def looks_ahead(offers, budget):
        return [budget * (offers[0].confidence[1] == highest), 0]

    assert first_token_distribution(drafter, K, looks_ahead) != TARGET(())
