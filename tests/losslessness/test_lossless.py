"""Agreement mode is lossless: two consecutive committed tokens have exactly the target's joint distribution.

Every path of every schedule over a tiny vocabulary is enumerated with its exact probability, using the production
``count_accepted``. Subtly wrong rules must fail the same check.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from fractions import Fraction
from itertools import product

import pytest

from tests.losslessness.coupling import Distribution, coupling
from tests.support.agreement import agree

VOCABULARY = 3
Prefix = tuple[int, ...]
Model = Callable[[Prefix], Distribution]
Rule = Callable[[Prefix, Prefix], Prefix]


def _model(*rows: tuple[int, ...]) -> Model:
    """Build a bigram model. Row 0 holds the counts of the first token, and row 1 + t those after token t."""

    def distribution(prefix: Prefix) -> Distribution:
        counts = rows[1 + prefix[-1]] if prefix else rows[0]
        return tuple(Fraction(count, sum(counts)) for count in counts)

    return distribution


TARGET = _model((5, 3, 2), (1, 1, 8), (4, 0, 3), (2, 2, 1))
DRAFTERS = {
    "identical": TARGET,
    "uniform": _model(*[(1, 1, 1)] * 4),
    "opposite": _model((2, 3, 5), (8, 1, 1), (0, 4, 1), (1, 2, 2)),
    "certain and wrong": _model((0, 0, 1), (1, 0, 0), (0, 1, 0), (0, 0, 1)),
    "narrow": _model((1, 1, 0), (0, 1, 1), (1, 0, 1), (1, 1, 0)),
}
SCHEDULES = list(product((0, 1, 2, 3), repeat=2))


def agreement_rule(draft: Prefix, samples: Prefix) -> Prefix:
    return agree(draft, samples).tokens


def _joint_at_position(drafter: Model, draft_prefix: Prefix, target_prefix: Prefix) -> list[list[Fraction]]:
    """Return the joint distribution of (draft, sample) at one position, where both use the same noise."""
    return coupling(drafter(draft_prefix), TARGET(target_prefix))


def _round_outcomes(drafter: Model, prefix: Prefix, k: int) -> Iterator[tuple[Prefix, Prefix, Fraction]]:
    """Yield (draft, samples, probability) for every outcome of a round with k drafts after a committed prefix.

    The target's sample at position j is conditioned on the drafts before it, as in a verification forward pass.
    """
    branches: list[tuple[Prefix, Prefix, Fraction]] = [((), (), Fraction(1))]
    for _ in range(k):
        extended = []
        for draft, samples, probability in branches:
            context = prefix + draft
            joint = _joint_at_position(drafter, context, context)
            for x, y in product(range(VOCABULARY), repeat=2):
                if joint[x][y]:
                    extended.append(((*draft, x), (*samples, y), probability * joint[x][y]))
        branches = extended
    for draft, samples, probability in branches:
        for y, last in enumerate(TARGET(prefix + draft)):
            if last:
                yield draft, (*samples, y), probability * last


def _committed_pairs(drafter: Model, schedule: tuple[int, ...], rule: Rule) -> dict[Prefix, Fraction]:
    """Return the distribution of the first two committed tokens.

    Production reuses the noise of uncommitted positions in the next round, whereas this enumeration draws it afresh.
    That is equivalent: only positions after a wrong draft are discarded, and no committed token depends on them.
    """
    distribution: dict[Prefix, Fraction] = defaultdict(Fraction)
    states: dict[Prefix, Fraction] = {(): Fraction(1)}
    for k in (*schedule, 0, 0):
        next_states: dict[Prefix, Fraction] = defaultdict(Fraction)
        for prefix, weight in states.items():
            for draft, samples, probability in _round_outcomes(drafter, prefix, k):
                committed = prefix + rule(draft, samples)
                destination = distribution if len(committed) >= 2 else next_states
                destination[committed[:2]] += weight * probability
        states = next_states
    assert not states
    return dict(distribution)


def _target_pairs() -> dict[Prefix, Fraction]:
    pairs = product(range(VOCABULARY), repeat=2)
    distribution = {(a, b): TARGET(())[a] * TARGET((a,))[b] for a, b in pairs}
    return {pair: probability for pair, probability in distribution.items() if probability}


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("name", DRAFTERS)
def test_two_consecutive_tokens_have_the_targets_joint_distribution(name: str, schedule: tuple[int, ...]) -> None:
    """Holds for every drafter and schedule, as an equality of rationals without tolerance."""
    assert _committed_pairs(DRAFTERS[name], schedule, agreement_rule) == _target_pairs()


def test_the_enumeration_catches_a_rule_that_commits_its_draft() -> None:
    def keeps_draft(draft: Prefix, samples: Prefix) -> Prefix:
        return (draft[0],) if draft else samples[:1]

    assert _committed_pairs(DRAFTERS["uniform"], (1, 1), keeps_draft) != _target_pairs()


def test_the_enumeration_catches_accepting_after_an_earlier_mismatch() -> None:
    """The faulty rule compares positions independently, so a later match is committed after an earlier mismatch."""

    def ignores_earlier_mismatch(draft: Prefix, samples: Prefix) -> Prefix:
        return samples[:2] if len(draft) > 1 and draft[1] == samples[1] else agreement_rule(draft, samples)

    assert _committed_pairs(DRAFTERS["opposite"], (2, 2), ignores_earlier_mismatch) != _target_pairs()


def test_the_enumeration_catches_a_fresh_draw_after_a_mismatch() -> None:
    """Accept-if-equal must commit the compared sample on a mismatch; avoiding the refuted draft is biased."""

    def avoids_draft(draft: Prefix, samples: Prefix) -> Prefix:
        committed = agreement_rule(draft, samples)
        missed = len(committed) <= len(draft) and committed[-1] != draft[len(committed) - 1]
        return (*committed[:-1], max(committed[-1], 1)) if missed else committed

    assert _committed_pairs(DRAFTERS["uniform"], (1, 0), avoids_draft) != _target_pairs()
