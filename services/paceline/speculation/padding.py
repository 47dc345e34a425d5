"""Draft lengths for an engine that pads every request of a step to the same number of rows, as CUDA graphs need."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from operator import mul

from paceline.speculation.cost import CostCurve
from paceline.speculation.draft_scheduler import DraftOffer


def select_widths(offers: Sequence[DraftOffer], widths: Sequence[int], curve: CostCurve | None = None) -> list[int]:
    """Return each request's rows of drafts and fillers. Without ``widths``, nothing is padded or cut."""
    if not widths:
        return [offer.num_tokens for offer in offers]
    return [best_width(offers, widths, curve or CostCurve())] * len(offers)


def best_width(offers: Sequence[DraftOffer], widths: Sequence[int], curve: CostCurve) -> int:
    """Return the draft tokens per request, among ascending ``widths``, that commit the most tokens per second.

    Trimming one request saves nothing here. Drafts without confidences are cut only if no width holds them.
    """
    drafted = [offer for offer in offers if offer.num_tokens]
    required = max([offer.num_tokens for offer in drafted if not offer.confidence], default=0)
    accepted = [0.0] * widths[-1]  # by position
    for offer in drafted:
        for position, survival in enumerate(accumulate(offer.confidence[: min(offer.num_tokens, widths[-1])], mul)):
            accepted[position] += survival

    def tokens_per_s(width: int) -> float:
        return (len(offers) + sum(accepted[:width])) / (curve.seconds(len(offers) * (width + 1)) or 1.0)

    return max((width for width in widths if width >= required), key=tokens_per_s, default=widths[-1])
