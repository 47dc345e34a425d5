"""Whether drafting ahead is worth a draft worker's time, judged by the recent rounds of all its requests.

A hard request goes on while the others gain: it gets few nodes, and its probes would hold up all trees.
Only drafting ahead can show that it gains again, so it is retried after a pause, and when the load has halved.
"""

from __future__ import annotations

from paceline.types.moving_average import Ema

MIN_AHEAD_GAIN = 0.05  # accepted tokens per round
RETRY_AFTER_S = 10.0
_INITIAL_GAIN = 0.7
_TRIAL_GAIN = 2 * MIN_AHEAD_GAIN  # lasts for about 90 steps that gain nothing
_WEIGHT = 1 / 128  # of one step, which has a round of every request in the batch


class AheadGain:
    def __init__(self) -> None:
        self._mean = Ema(_WEIGHT, _INITIAL_GAIN)
        self._stopped_at: float | None = None
        self._stopped_batch_size = 0.0
        self._batch_size = 1.0

    def add(self, mean_accepted: float, num_rounds: int = 1) -> None:
        self._mean.add_repeated(mean_accepted, num_rounds / self._batch_size)

    def review(self, batch_size: float, now: float) -> bool:
        """Return whether to draft ahead."""
        self._batch_size = batch_size
        has_halved = 2 * batch_size <= self._stopped_batch_size
        if self._stopped_at is not None and (has_halved or now >= self._stopped_at + RETRY_AFTER_S):
            self._mean = Ema(_WEIGHT, _TRIAL_GAIN)
        if self._mean.get(0.0) >= MIN_AHEAD_GAIN:
            self._stopped_at = None
            return True
        if self._stopped_at is None:
            self._stopped_at = now
            self._stopped_batch_size = batch_size
        return False
