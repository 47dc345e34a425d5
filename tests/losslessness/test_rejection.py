"""Properties of rejection mode in exact arithmetic, and known faulty rules that the same checks must catch.

See arXiv 2211.17192 (Leviathan, Kalman, Matias) and 2302.01318 (Chen et al.).
"""

from fractions import Fraction
from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.losslessness.coupling import Distribution, coupling, total_variation
from tests.losslessness.rejection import (
    Joint,
    Model,
    PositionRule,
    Prefix,
    acceptance_probability,
    committed_distribution,
    committed_pair_distribution,
    recovery_distribution,
    rejection_rule,
    target_pair_distribution,
)

UNITS = 16  # probabilities are sixteenths, which float64 holds exactly


def _normalised(*counts: int) -> Distribution:
    return tuple(Fraction(count, sum(counts)) for count in counts)


def _model(*rows: tuple[int, ...]) -> Model:
    """Build a bigram model. Row 0 holds the counts of the first token, and row 1 + t those after token t."""
    assert all(sum(table) == UNITS for table in rows), rows

    def distribution(prefix: Prefix) -> Distribution:
        return _normalised(*(rows[1 + prefix[-1]] if prefix else rows[0]))

    return distribution


TARGET = _model((8, 5, 3), (2, 2, 12), (9, 0, 7), (6, 6, 4))
DRAFTERS = {
    "identical": TARGET,
    "nearly uniform": _model(*[(5, 5, 6)] * 4),
    "opposite": _model((3, 5, 8), (14, 1, 1), (0, 12, 4), (4, 5, 7)),
    "point mass": _model((0, 0, 16), (16, 0, 0), (0, 16, 0), (0, 0, 16)),
    "truncated": _model((10, 6, 0), (0, 4, 12), (9, 0, 7), (3, 13, 0)),
}
SCHEDULES = list(product((0, 1, 2, 3), repeat=2))


@st.composite
def distributions(draw: st.DrawFn, size: int) -> Distribution:
    cuts = sorted(draw(st.lists(st.integers(0, UNITS), min_size=size - 1, max_size=size - 1)))
    return _normalised(*(b - a for a, b in zip([0, *cuts], [*cuts, UNITS], strict=True)))


pairs = st.integers(2, 5).flatmap(lambda size: st.tuples(distributions(size), distributions(size)))


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("name", DRAFTERS)
def test_two_consecutive_tokens_have_the_targets_joint_distribution(name: str, schedule: tuple[int, ...]) -> None:
    """2211.17192, appendix A.1, extended across rounds to any drafter and any number of drafts."""
    assert committed_pair_distribution(rejection_rule, TARGET, DRAFTERS[name], schedule) == target_pair_distribution(
        TARGET
    )


@given(pairs)
def test_the_committed_token_has_the_targets_distribution(pair: tuple[Distribution, Distribution]) -> None:
    """2211.17192, appendix A.1; 2302.01318, theorem 1."""
    p, q = pair
    assert committed_distribution(rejection_rule(p, q), len(p)) == p


@given(pairs)
def test_a_draft_is_accepted_with_probability_one_minus_tv(pair: tuple[Distribution, Distribution]) -> None:
    """2211.17192, corollary 3.6."""
    p, q = pair
    joint = rejection_rule(p, q)
    assert sum(joint.get((x, x), Fraction(0)) for x in range(len(p))) == 1 - total_variation(p, q)


@given(pairs)
def test_a_rejected_draft_is_never_drawn_again(pair: tuple[Distribution, Distribution]) -> None:
    """The engine relies on this: it reports acceptance by returning a sample equal to the draft."""
    p, q = pair
    for x, probability in enumerate(q):
        if probability and acceptance_probability(p[x], probability) < 1:
            assert recovery_distribution(p, q)[x] == 0


def test_a_draft_outside_the_targets_vocabulary_is_rejected_in_place() -> None:
    """The drafter's vocabulary may be padded further than the target's."""
    p, q = _normalised(8, 5, 3), _normalised(4, 4, 4, 2, 2)
    joint = rejection_rule(p, q)
    assert committed_distribution(joint, len(p)) == p
    assert not any(x == y for x, y in joint if x >= len(p))


@pytest.mark.parametrize("name", DRAFTERS)
def test_a_stop_rule_may_depend_on_earlier_drafts_and_on_q(name: str) -> None:
    def low_confidence_or_after_eos(earlier_drafts: Prefix, q: Distribution, draft: int) -> bool:
        return max(q) < Fraction(5, 8) or (bool(earlier_drafts) and earlier_drafts[-1] == 2)

    for schedule in SCHEDULES:
        distribution = committed_pair_distribution(
            rejection_rule, TARGET, DRAFTERS[name], schedule, low_confidence_or_after_eos
        )
        assert distribution == target_pair_distribution(TARGET)


# Faulty rules. Each differs from the correct rule in one way, and the same enumeration detects the bias.


def _assert_biased(rule: PositionRule, drafter: str = "nearly uniform") -> None:
    assert committed_pair_distribution(rule, TARGET, DRAFTERS[drafter], (1, 1)) != target_pair_distribution(TARGET)


def test_catches_a_stop_rule_that_depends_on_the_current_draft() -> None:
    """Covers stop rules that read the drawn token's own probability or depend on its identity."""

    def unlikely(earlier_drafts: Prefix, q: Distribution, draft: int) -> bool:
        return q[draft] < Fraction(1, 2)

    distribution = committed_pair_distribution(rejection_rule, TARGET, DRAFTERS["opposite"], (2, 1), unlikely)
    assert distribution != target_pair_distribution(TARGET)


def test_catches_truncating_at_a_forbidden_draft_instead_of_rejecting_it() -> None:
    """From docs/design/verification.md: p = (.5, .5, 0), q = (.6, .1, .3) would commit (.65, .35)."""
    p, q = _normalised(5, 5, 0), _normalised(6, 1, 3)

    def cut_off(p: Distribution, q: Distribution) -> Joint:
        joint = rejection_rule(p, q)
        allowed = {(x, y): weight for (x, y), weight in joint.items() if p[x]}
        return allowed | {
            (x, y): probability * p[y] for x, probability in enumerate(q) if not p[x] for y in range(len(p))
        }

    assert committed_distribution(cut_off(p, q), 3) == (Fraction(65, 100), Fraction(35, 100), Fraction(0))
    in_place = _normalised(8, 8, 0), _normalised(10, 2, 4)
    assert committed_distribution(rejection_rule(*in_place), 3) == in_place[0]
    assert committed_distribution(cut_off(*in_place), 3) != in_place[0]


# Three tokens, so that a rejection leaves two with different q. With only one left, recovery cannot be biased.
LOPSIDED = _normalised(2, 9, 5), _normalised(12, 3, 1)


def _joint_with_recovery(p: Distribution, q: Distribution, drawn: list[list[Fraction]]) -> Joint:
    """``drawn[x][y]`` is the probability that x is drafted and y would replace it on rejection."""
    joint = {
        (x, x): probability * acceptance_probability(p[x], probability)
        for x, probability in enumerate(q)
        if probability
    }
    for x, probability in enumerate(q):
        for y, weight in enumerate(drawn[x]):
            if probability and weight:
                joint[x, y] = joint.get((x, y), Fraction(0)) + (1 - acceptance_probability(p[x], probability)) * weight
    return joint


def test_catches_recovery_that_reuses_the_draft_noise() -> None:
    """vLLM, pull request 47386: the same exponential noise sampled both the draft and the recovered token."""

    def reused(p: Distribution, q: Distribution) -> Joint:
        residual = recovery_distribution(p, q)
        return _joint_with_recovery(p, q, coupling(q, residual)) if any(residual) else rejection_rule(p, q)

    assert committed_distribution(reused(*LOPSIDED), 3) != LOPSIDED[0]
    assert committed_distribution(rejection_rule(*LOPSIDED), 3) == LOPSIDED[0]


def test_catches_recovery_that_reuses_the_acceptance_noise() -> None:
    """One uniform both rejects the draft and, by inverse transform, picks what replaces it."""

    def shared(p: Distribution, q: Distribution) -> Joint:
        residual = recovery_distribution(p, q)
        joint: Joint = {}
        for x, probability in enumerate(q):
            if probability:
                p_accept, low = acceptance_probability(p[x], probability), Fraction(0)
                joint[x, x] = joint.get((x, x), Fraction(0)) + probability * p_accept
                for y, weight in enumerate(residual):
                    overlap = max(Fraction(0), low + weight - max(low, p_accept))
                    joint[x, y] = joint.get((x, y), Fraction(0)) + probability * overlap
                    low += weight
        return joint

    assert committed_distribution(shared(*LOPSIDED), 3) != LOPSIDED[0]


def test_catches_recovery_from_the_target_distribution() -> None:
    """The faulty rule samples the recovered token from p instead of max(0, p - q)."""

    def unsubtracted(p: Distribution, q: Distribution) -> Joint:
        return _joint_with_recovery(p, q, [[probability * weight for weight in p] for probability in q])

    _assert_biased(unsubtracted)


def _verified_as(drawn_from: Distribution, p: Distribution, q: Distribution) -> Joint:
    """Return the joint distribution when drafts are sampled from ``drawn_from`` but verified against q."""
    joint: Joint = {}
    for (x, y), weight in rejection_rule(p, q).items():
        joint[x, y] = weight / q[x] * drawn_from[x]
    return joint


@pytest.mark.parametrize("truncate", [1, 2], ids=["argmax", "top two"])
def test_catches_a_q_that_the_draft_was_not_sampled_from(truncate: int) -> None:
    """transformers, issue 47932: drafts drawn from the processed distribution, the raw softmax sent as q."""

    def unsampled(p: Distribution, q: Distribution) -> Joint:
        threshold = sorted(q)[-truncate]
        weights = [weight if weight >= threshold else Fraction(0) for weight in q]
        drawn_from = tuple(weight / sum(weights) for weight in weights)
        return _verified_as(drawn_from, p, q)

    _assert_biased(unsampled, "opposite")
