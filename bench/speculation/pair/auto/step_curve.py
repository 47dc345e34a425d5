"""The target's step time by rows, from the rounds that a case has run anyway."""

import statistics
from collections.abc import Iterable, Mapping
from typing import Any

from paceline.telemetry import names
from paceline.telemetry.provider import MAX_ROUND_TOKENS


def measured_curve(rounds: Iterable[Mapping[str, Any]]) -> dict[int, float]:
    """Return the median verify wait in seconds by rows, given the attributes of round spans."""
    waits_s: dict[int, list[float]] = {}
    for attributes in rounds:
        positions = attributes[names.COMMITTED_POSITIONS]
        if positions and positions[0] > 0:  # the first round includes the prefill
            rows = 1 + attributes[names.VERIFIED]
            waits_s.setdefault(rows, []).append(attributes[names.VERIFY_WAIT_US] / 1e6)
    return {rows: statistics.median(waits_s[rows]) for rows in sorted(waits_s)}


def extended(curve: Mapping[int, float], prefill_row_s: float) -> dict[int, float]:
    """Extend a curve to the largest possible round, at the lowest time per row that any step or prefill has reached.

    The estimate is optimistic on purpose: drafts that are too short must not lower their own ceiling.
    """
    widest = max(curve)
    row_s = min(prefill_row_s, *(seconds / rows for rows, seconds in curve.items()))
    return {**curve, **{rows: max(curve[widest], rows * row_s) for rows in range(widest + 1, MAX_ROUND_TOKENS + 1)}}
