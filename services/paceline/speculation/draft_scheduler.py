"""Which draft tokens a step verifies when they exceed its token budget.

A token's survival is the probability that it and all before it are accepted. Tokens of all rounds are admitted in order
of survival, after those of a fixed K and those that a grammar forces. No token is admitted because of its successors'
confidences: they depend on that token, so this would bias rejection sampling.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, chain
from operator import mul
from typing import NamedTuple

import numpy as np

from paceline.common.types.draft_tree import FRACTIONS

_FRACTIONS = np.array(FRACTIONS)
ASSUMED_CONFIDENCE = 0.7  # orders the tokens of fixed-K rounds


class DraftOffer(NamedTuple):
    """The draft tokens of one round."""

    num_tokens: int
    confidence: Sequence[float] = ()  # at least ``num_tokens``; empty for a fixed K
    forced: bool = False  # by a grammar, so they have no confidences and count as certain


def select(offers: Sequence[DraftOffer], max_tokens: int) -> list[int]:
    """Return how many draft tokens of each offer to verify, at most ``max_tokens`` in total."""
    lengths = [offer.num_tokens for offer in offers]
    if sum(lengths) <= max_tokens:
        return lengths
    survival = np.fromiter(chain.from_iterable(map(_survival, offers)), np.float64)
    owners = np.repeat(np.arange(len(offers)), lengths)
    goes_last = np.array([bool(offer.confidence) for offer in offers])[owners]
    order = np.lexsort((-survival, goes_last))[:max_tokens]  # stable, so that each round keeps a prefix
    return list(map(int, np.bincount(owners[order], minlength=len(offers))))


def select_packed(confidences: Sequence[bytes], max_tokens: int) -> list[int]:
    """Like ``select``, for chains from trees, which have a packed confidence for each token."""
    lengths = list(map(len, confidences))
    if sum(lengths) <= max_tokens:
        return lengths
    width = max(lengths)
    padded = np.frombuffer(b"".join([packed.ljust(width) for packed in confidences]), np.uint8)
    survival = _FRACTIONS[padded].reshape(-1, width).cumprod(axis=1)
    survival[np.arange(width) >= np.array(lengths)[:, None]] = -1.0
    order = np.argsort(-survival, axis=None, kind="stable")[:max_tokens]
    counts: list[int] = np.bincount(order // width, minlength=len(lengths)).tolist()
    return counts


def _survival(offer: DraftOffer) -> accumulate[float]:
    assumed = 1.0 if offer.forced else ASSUMED_CONFIDENCE
    return accumulate(offer.confidence[: offer.num_tokens] or (assumed,) * offer.num_tokens, mul)
