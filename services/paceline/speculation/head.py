"""A *head* is a drafter inside the verifier's engine. Its drafts need no wait, so remote drafts must beat them."""

from __future__ import annotations

from collections.abc import Sequence

from paceline.speculation.pricing import FREE
from paceline.types.moving_average import Ema

INITIAL_ACCEPTED = 1.0  # tokens per round
SESSION_SMOOTHING, SHARED_SMOOTHING = 0.1, 0.01


def shared_acceptance() -> Ema:
    return Ema(SHARED_SMOOTHING, INITIAL_ACCEPTED)


class HeadAcceptance:
    """The tokens per round that a head gains for one session. It starts from the ``shared`` mean of all sessions."""

    def __init__(self, shared: Ema) -> None:
        self._shared = shared
        self._accepted = Ema(SESSION_SMOOTHING, shared.get(0.0))

    @property
    def mean(self) -> float:
        return self._accepted.get(0.0)

    def observe(self, num_accepted: int) -> None:
        self._accepted.add(num_accepted)
        self._shared.add(num_accepted)

    def saved_rounds(self, num_accepted: int) -> float:
        """Return how many of the head's rounds are saved by a round that accepts this many remote drafts."""
        return (1 + num_accepted) / (1 + self.mean) - 1

    def beats(self, confidence: Sequence[float]) -> bool:
        """Whether more of its drafts are expected to be accepted than of those with these confidences."""
        return self.mean >= FREE.best_prefix(confidence)[1]
