"""The possible outcomes of verifying a proposal, and their probabilities."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from paceline.types.messages import EMPTY_PROPOSAL, Proposal, SparseDistribution

_MIN_MASS = 1e-6


class Outcome(NamedTuple):
    probability: float
    tokens: tuple[int, ...]  # the accepted draft tokens and the target's next token


def outcomes(
    proposal: Proposal, alternatives: Sequence[SparseDistribution], bonus: Proposal = EMPTY_PROPOSAL
) -> Iterator[Outcome]:
    """Yield the outcomes that end in one of the draft model's likeliest tokens.

    The calibrated confidences give the position of the first rejection, and the model the token that replaces it.

    Args:
        alternatives: the model's prediction at each position of the proposal, and at the one after it.
        bonus: a lookup's guess at the token after the proposal, with its confidence.
    """
    survival = 1.0
    for position, predicted in enumerate(alternatives):
        others = dict(zip(predicted.ids, predicted.probabilities, strict=True))
        own = confidence = 0.0
        if position < len(proposal.tokens):
            own = others.pop(proposal.tokens[position], 0.0)
            confidence = proposal.confidence[position] if proposal.confidence else own
        elif bonus.tokens:
            (token,), (weight,) = bonus.tokens, bonus.confidence
            others = {other: (1 - weight) * probability for other, probability in others.items()}
            others[token] = others.get(token, 0.0) + weight
        scale = survival * (1 - confidence) / max(1 - own, sum(others.values()), _MIN_MASS)
        accepted = proposal.tokens[:position]
        yield from (Outcome(scale * probability, (*accepted, token)) for token, probability in others.items())
        survival *= confidence
