"""Exact enumeration of rejection mode: every draft, decision and schedule over a tiny vocabulary, in rationals.

The decisions come from production code. Acceptance is a predicate of a uniform u, so its probability is counted on a
grid fine enough to be exact. The residual is computed in float64, which is exact for probabilities in sixteenths.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator
from fractions import Fraction
from functools import cache

import torch
from paceline.common.types.messages import SparseDistribution
from paceline.engine.sampling.rejection import accepts, residual

from tests.losslessness.coupling import Distribution
from tests.support.agreement import agree

Prefix = tuple[int, ...]
Model = Callable[[Prefix], Distribution]
Joint = dict[tuple[int, int], Fraction]  # P(draft, sample), where an accepted draft is its own sample
PositionRule = Callable[[Distribution, Distribution], Joint]  # (p, q) -> the joint distribution at one position
StopRule = Callable[[Prefix, Distribution, int], bool]  # (earlier drafts, q, draft) -> whether to stop before the draft


@cache
def acceptance_probability(p: Fraction, q: Fraction) -> Fraction:
    """Return the probability of accepting a draft: the fraction of u in (0, 1) for which ``accepts`` is true."""
    points = p.denominator * q.numerator  # p / q is a multiple of 1 / points
    return Fraction(sum(accepts(p, q, Fraction(2 * i + 1, 2 * points)) for i in range(points)), points)


@cache
def recovery_distribution(p: Distribution, q: Distribution) -> Distribution:
    """Return the normalised residual that replaces a rejected draft, or all zeros if the residual is empty."""
    support = [(token, float(weight)) for token, weight in enumerate(q) if weight]
    ids, weights = zip(*support, strict=True)
    target = torch.tensor([float(weight) for weight in p], dtype=torch.float64)
    remainder = residual(target, SparseDistribution(ids, weights))
    exact = [Fraction(weight) for weight in remainder.tolist()]
    total = sum(exact, Fraction(0))
    return tuple(weight / total if total else Fraction(0) for weight in exact)


def rejection_rule(p: Distribution, q: Distribution) -> Joint:
    """The production rule, in which the draft, the acceptance and the recovered token are drawn independently."""
    remainder = recovery_distribution(p, q)
    joint: Joint = defaultdict(Fraction)
    for x, probability in enumerate(q):
        if probability:
            p_accept = acceptance_probability(p[x] if x < len(p) else Fraction(0), probability)
            joint[x, x] += probability * p_accept
            for y, weight in enumerate(remainder):
                joint[x, y] += probability * (1 - p_accept) * weight
    return {pair: weight for pair, weight in joint.items() if weight}


def committed_distribution(joint: Joint, size: int) -> Distribution:
    """Return the distribution of the token committed at a verified position."""
    return tuple(sum((weight for (_, y), weight in joint.items() if y == token), Fraction(0)) for token in range(size))


def never_stop(earlier_drafts: Prefix, q: Distribution, draft: int) -> bool:
    """A stop rule that never ends a proposal early."""
    return False


def _branches(
    rule: PositionRule, target: Model, drafter: Model, prefix: Prefix, k: int, *, stop: StopRule
) -> Iterator[tuple[Prefix, Prefix, Fraction]]:
    """Yield (drafts, samples, probability) for every outcome of a round with at most k drafts."""
    branches: list[tuple[Prefix, Prefix, Fraction]] = [((), (), Fraction(1))]
    for _ in range(k):
        extended: list[tuple[Prefix, Prefix, Fraction]] = []
        for draft, samples, probability in branches:
            context = prefix + draft
            q = drafter(context)
            for (x, y), weight in rule(target(context), q).items():
                if stop(draft, q, x):
                    yield draft, samples, probability * weight
                else:
                    extended.append(((*draft, x), (*samples, y), probability * weight))
        branches = extended
    yield from branches


def committed_pair_distribution(
    rule: PositionRule, target: Model, drafter: Model, schedule: tuple[int, ...], stop: StopRule = never_stop
) -> dict[Prefix, Fraction]:
    """Return the distribution of the first two committed tokens. ``schedule`` gives each round's number of drafts.

    Production reuses the noise of a discarded position in the next round, whereas this enumeration draws it afresh.
    test_rejection_noise shows that the committed tokens have the same distribution either way.
    """
    distribution: dict[Prefix, Fraction] = defaultdict(Fraction)
    states: dict[Prefix, Fraction] = {(): Fraction(1)}
    for k in (*schedule, 0, 0):
        next_states: dict[Prefix, Fraction] = defaultdict(Fraction)
        for prefix, weight in states.items():
            for draft, samples, probability in _branches(rule, target, drafter, prefix, k, stop=stop):
                for last, bonus in enumerate(target(prefix + draft)):
                    if bonus:
                        out = prefix + agree(draft, (*samples, last)).tokens
                        (distribution if len(out) >= 2 else next_states)[out[:2]] += weight * probability * bonus
        states = next_states
    assert not states
    return {pair: probability for pair, probability in distribution.items() if probability}


def target_pair_distribution(target: Model) -> dict[Prefix, Fraction]:
    """Return the target's joint distribution of two tokens."""
    pairs = {(a, b): first * second for a, first in enumerate(target(())) for b, second in enumerate(target((a,)))}
    return {pair: probability for pair, probability in pairs.items() if probability}
