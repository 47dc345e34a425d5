"""Confidence-scheduled verification (DSpark, arXiv 2607.05147): which draft tokens a step verifies.

A token's survival is the probability that it and all before it are accepted. Tokens of all rounds are admitted in order
of survival, up to the point that maximises expected tokens minus those that the step's time commits at the current
throughput. That throughput follows from earlier choices, so it converges to the highest that the step curve allows.
Tokens of a fixed K and those that a grammar forces are never trimmed, so they take their part of the budget first.

The search passes over steps in the curve, where one row is expensive and the next ones are free. It then looks ahead:
a token is admitted because of its successors' confidences, which depend on that token. This would bias rejection
sampling, so such rounds take part only up to the first token that does not pay for itself.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, chain
from operator import mul
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from paceline.speculation.cost import CostCurve
from paceline.types.moving_average import Ema

ASSUMED_CONFIDENCE = 0.7  # orders the tokens of fixed-K rounds when the token budget is short
SMOOTHING = 0.1  # weight of one step in the throughput estimate


class DraftOffer(NamedTuple):
    """The draft tokens of one round."""

    num_tokens: int
    confidence: Sequence[float] = ()  # at least ``num_tokens``; if empty, only the token budget limits them
    no_look_ahead: bool = False
    forced: bool = False  # by a grammar, so they have no confidences and count as certain


class DraftAllocation(NamedTuple):
    counts: list[int]  # draft tokens to verify, by offer
    expected_accepted: float


def admit(offers: Sequence[DraftOffer], max_tokens: int, curve: CostCurve, tokens_per_s: float) -> DraftAllocation:
    """Choose at most ``max_tokens`` draft tokens for a step that also has one row for each offer."""
    lengths = [offer.num_tokens for offer in offers]
    if not any(lengths):
        return DraftAllocation(lengths, 0.0)
    survival = np.fromiter(chain.from_iterable(map(_survival, offers)), np.float64)
    owners = np.repeat(np.arange(len(offers)), lengths)
    trimmable = np.array([bool(offer.confidence) for offer in offers])[owners]
    order = np.lexsort((-survival, trimmable))[:max_tokens]  # stable, so that each round keeps a prefix
    survival, owners, admitted = survival[order], owners[order], ~trimmable[order]
    optional = np.flatnonzero(~admitted)
    rows = len(offers) + len(order) - len(optional)
    step_s = np.interp(np.arange(rows, rows + len(optional) + 1), *curve.points(rows + len(optional)))
    row_costs = tokens_per_s * np.diff(step_s)
    losing = np.flatnonzero(survival[optional] < row_costs)
    num_paying = losing[0] if len(losing) else len(optional)
    admitted[optional[:num_paying]] = True
    if len(losing):
        rest = optional[num_paying:]
        rest = rest[np.array([not offer.no_look_ahead for offer in offers])[owners[rest]]]
        admitted[rest[: _best_prefix(survival[rest] - row_costs[num_paying : num_paying + len(rest)])]] = True
    counts = np.bincount(owners[admitted], minlength=len(offers))
    return DraftAllocation(counts.tolist(), float(survival[admitted].sum()))


def _survival(offer: DraftOffer) -> accumulate[float]:
    assumed = 1.0 if offer.forced else ASSUMED_CONFIDENCE
    return accumulate(offer.confidence[: offer.num_tokens] or (assumed,) * offer.num_tokens, mul)


def _best_prefix(gains: NDArray[np.float64]) -> int:
    return int(np.append(0.0, gains.cumsum()).argmax())


class DraftScheduler:
    """Admits each step's draft tokens, and estimates the throughput that they are weighed against."""

    def __init__(self, curve: CostCurve) -> None:
        self._curve = curve
        self._accepted_per_round = Ema(SMOOTHING, 0.0)
        self._drafts_per_round = Ema(SMOOTHING, 0.0)
        self._gap_s = Ema(SMOOTHING, 0.0)  # between steps, while rounds are with routers and draft workers
        self._step_ended_at: float | None = None

    def select(self, offers: Sequence[DraftOffer], max_tokens: int, now: float) -> list[int]:
        """Return how many draft tokens each decode round of the next step verifies."""
        if not offers:
            return []
        count = len(offers)
        step_s = self._curve.seconds(count * (1 + self._drafts_per_round.get(0.0)))
        if self._step_ended_at is not None:
            self._gap_s.add(min(now - self._step_ended_at, step_s))  # a longer gap is idle time
            self._step_ended_at = None
        tokens_per_s = 0.0
        if step_s:
            speculative = (1 + self._accepted_per_round.get(0.0)) / (step_s + self._gap_s.get(0.0))
            tokens_per_s = count * max(speculative, 1 / self._curve.seconds(count))
        counts, expected_accepted = admit(offers, max_tokens, self._curve, tokens_per_s)
        self._accepted_per_round.add(expected_accepted / count)
        self._drafts_per_round.add(sum(counts) / count)
        return counts

    def step_ended(self, now: float) -> None:
        self._step_ended_at = now
