"""Calibration of drafter confidences: expected calibration error (ECE) and sequential temperature scaling.

A confidence c_j estimates the probability that draft token j is accepted given that all earlier ones are; the product
up to j is the estimated survival. Following DSpark, positions are calibrated left to right: with earlier temperatures
fixed, position j takes the grid temperature that minimises the ECE of its survival. Positions beyond the verified
tokens are unobserved and excluded. Verified positions after a rejection count as not surviving.
"""

import math
from collections.abc import Sequence
from functools import partial

from paceline.speculation.figures import ObservedRound

BINS = 10
GRID = tuple(2 ** (step / 8) for step in range(-16, 17))  # temperatures, 1/4 to 4
MIN_ROUNDS = 30  # a position with fewer observations keeps temperature 1
EPSILON = 1e-6

WINDOW_TOKENS = 4096  # of the running error: older counts are halved when there are this many
MIN_TOKENS = 512  # with fewer, the running error would mostly be sampling noise

Pairs = Sequence[tuple[float, bool]]  # estimate, outcome


def ece(pairs: Pairs) -> float | None:
    """Return the mean gap between estimate and observed frequency over ``BINS`` equal bins, or None without data."""
    if not pairs:
        return None
    bins: dict[int, list[tuple[float, bool]]] = {}
    for estimate, outcome in pairs:
        bins.setdefault(min(BINS - 1, int(estimate * BINS)), []).append((estimate, outcome))
    total_gap = sum(abs(sum(estimate - outcome for estimate, outcome in members)) for members in bins.values())
    return total_gap / len(pairs)


class RunningCalibration:
    """The ECE of the survival estimates of recently verified tokens."""

    def __init__(self) -> None:
        self._gaps = [0.0] * (BINS + 1)  # estimated minus observed survivors; an estimate of 1 has its own bin
        self._count = 0.0

    def add(self, confidence: Sequence[float], verified: int, accepted: int) -> None:
        survival, gaps = 1.0, self._gaps
        for position in range(verified):
            survival *= confidence[position]
            gaps[int(survival * BINS)] += survival - (position < accepted)
        self._count += verified
        if self._count >= WINDOW_TOKENS:
            self._gaps, self._count = [gap / 2 for gap in gaps], self._count / 2

    @property
    def error(self) -> float | None:
        return sum(map(abs, self._gaps)) / self._count if self._count >= MIN_TOKENS else None


def scaled(confidence: float, temperature: float) -> float:
    """Divide a probability's logit by a temperature."""
    clamped = min(1 - EPSILON, max(EPSILON, confidence))
    return 1 / (1 + math.exp(-math.log(clamped / (1 - clamped)) / temperature))


def survivals(
    rounds: Sequence[ObservedRound], position: int, temperatures: Sequence[float]
) -> list[tuple[float, bool]]:
    """Return (estimated, observed) survival pairs at a 0-based position. Missing temperatures default to 1."""
    pairs = []
    for observed in rounds:
        if observed.confidence and observed.verified > position:
            estimate = 1.0
            for index, confidence in enumerate(observed.confidence[: position + 1]):
                temperature = temperatures[index] if index < len(temperatures) else 1.0
                estimate *= confidence if temperature == 1 else scaled(confidence, temperature)
            pairs.append((estimate, observed.accepted > position))
    return pairs


def survival_ece(rounds: Sequence[ObservedRound], temperatures: Sequence[float] = ()) -> float | None:
    """Return the ECE of survival estimates, pooled over all positions."""
    num_positions = max((observed.verified for observed in rounds), default=0)
    return ece([pair for position in range(num_positions) for pair in survivals(rounds, position, temperatures)])


def fit_temperatures(rounds: Sequence[ObservedRound]) -> tuple[float, ...]:
    """Fit one temperature per position, from left to right."""
    fitted: tuple[float, ...] = ()
    num_positions = max((observed.verified for observed in rounds), default=0)
    for position in range(num_positions):
        enough = len(survivals(rounds, position, fitted)) >= MIN_ROUNDS
        fitted = (*fitted, min(GRID, key=partial(_objective, rounds, fitted)) if enough else 1.0)
    return fitted


def _objective(rounds: Sequence[ObservedRound], earlier: tuple[float, ...], temperature: float) -> tuple[float, float]:
    value = ece(survivals(rounds, len(earlier), (*earlier, temperature)))
    assert value is not None, "only positions that were seen are fitted"
    return value, abs(math.log(temperature))  # ties go to the temperature closest to 1
