"""Models draft lengths that follow confidence: what a batch commits if it verifies its likeliest draft tokens."""

from functools import lru_cache

import numpy as np

_NUM_SAMPLES = 20_000
_EPSILON = 1e-6


@lru_cache(maxsize=64)
def scheduled_survival(rates: tuple[float, ...], spread: float) -> tuple[float, ...]:
    """Return the accepted tokens per round that each further draft token per round adds, on average over a batch.

    Confidences are calibrated and beta-distributed, with each position's acceptance rate as their mean. ``spread`` is
    their variance relative to that of acceptance itself, strictly between 0 and 1.
    """
    means = np.clip(rates, _EPSILON, 1 - _EPSILON)
    concentration = 1 / spread - 1
    shape = _NUM_SAMPLES, len(rates)
    confidences = np.random.default_rng(0).beta(means * concentration, (1 - means) * concentration, shape)
    ranked = np.sort(confidences.cumprod(axis=1), axis=None)[::-1]
    return tuple(ranked.reshape(len(rates), _NUM_SAMPLES).mean(axis=1).tolist())
