"""Noise depends only on the position, and reusing it when a position is redrafted after a rejection is lossless.

All values of all noise variables at two positions are enumerated. The vocabulary has two tokens, so a rejection leaves
one and recovery needs no noise. Probabilities are multiples of 1/4, so draft and target noise take 4 values each.
Acceptance noise takes 12, which resolves every ratio p / q.
"""

from collections import Counter
from collections.abc import Callable
from fractions import Fraction
from itertools import product
from typing import NamedTuple

import pytest
from paceline.engine.sampling.rejection import accepts

from tests.support.agreement import agree

QUARTERS, TWELFTHS = 4, 12
P = {(): 3, (0,): 1, (1,): 2}  # probability of token 0 after each prefix, in quarters
Q = {(): 1, (0,): 3, (1,): 0}
DRAFTS_PER_ROUND = (2, 1)


class Noise(NamedTuple):
    """The noise variables of one position."""

    draft: int
    accept: int
    target: int


Redraw = Callable[[Noise, int], Noise]  # (a position's noise, round index) -> the noise that the round uses


def _commit(noise: tuple[Noise, ...], redraw: Redraw) -> tuple[int, ...]:
    tokens: tuple[int, ...] = ()
    for round_index, k in enumerate((*DRAFTS_PER_ROUND, 0)):
        base = tokens
        draft: list[int] = []
        samples: list[int] = []
        for position in range(len(base), 2):
            position_noise, context = redraw(noise[position], round_index), (*base, *draft)
            if len(draft) == k:
                break
            x = int(position_noise.draft >= Q[context])
            p, q = (Fraction(table[context] if x == 0 else QUARTERS - table[context], QUARTERS) for table in (P, Q))
            accepted = accepts(p, q, Fraction(2 * position_noise.accept + 1, 2 * TWELFTHS))
            draft.append(x)
            samples.append(x if accepted else 1 - x)
        if len(base) + len(draft) < 2:
            context = (*base, *draft)
            samples.append(int(redraw(noise[len(context)], round_index).target >= P[context]))
        else:
            samples.append(0)  # placeholder for a third token, which is discarded
        tokens = (*base, *agree(draft, samples).tokens)[:2]
        if len(tokens) == 2:
            return tokens
    raise AssertionError("every round must commit a token")


def _committed_distribution(redraw: Redraw) -> dict[tuple[int, ...], Fraction]:
    values = [Noise(*value) for value in product(range(QUARTERS), range(TWELFTHS), range(QUARTERS))]
    counts = Counter(_commit(noise, redraw) for noise in product(values, repeat=2))
    return {pair: Fraction(count, len(values) ** 2) for pair, count in counts.items()}


def _target_distribution() -> dict[tuple[int, ...], Fraction]:
    probability = {context: (Fraction(p, QUARTERS), 1 - Fraction(p, QUARTERS)) for context, p in P.items()}
    return {(a, b): probability[()][a] * probability[(a,)][b] for a in (0, 1) for b in (0, 1)}


def test_a_position_drafted_again_may_reuse_its_noise() -> None:
    assert _committed_distribution(lambda noise, round_index: noise) == _target_distribution()


@pytest.mark.parametrize(
    "shared",
    [
        lambda noise, round_index: noise._replace(accept=noise.draft * TWELFTHS // QUARTERS),
        lambda noise, round_index: noise._replace(draft=noise.accept * QUARTERS // TWELFTHS),
    ],
    ids=["accept with the draft's", "draft with the acceptance's"],
)
def test_catches_sharing_noise_between_draft_and_acceptance(shared: Redraw) -> None:
    assert _committed_distribution(shared) != _target_distribution()
