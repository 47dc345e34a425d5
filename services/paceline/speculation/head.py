"""A *head* is a drafter inside the verifier's engine. Its drafts need no wait, so remote drafts must beat them."""

from collections.abc import Sequence

from paceline.speculation.pricing import FREE
from paceline.types.moving_average import Ema

INITIAL_ACCEPTED = 1.0  # tokens per round
SESSION_SMOOTHING, SHARED_SMOOTHING = 0.1, 0.01
PRIOR_RATE = 0.7
PRIOR_TOKENS = 8.0
STEP_DECAY = 0.995  # of all counts, so that a proposer that is no longer verified is tried again


def shared_acceptance() -> Ema:
    return Ema(SHARED_SMOOTHING, INITIAL_ACCEPTED)


class HeadAcceptance:
    """The tokens per round that a head and its lookups gain for one session, starting from the ``shared`` mean."""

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


class DraftRates:
    """How often a proposer's first draft is accepted, and how often a later one, over all requests."""

    def __init__(self) -> None:
        self._first_accepted = self._first_seen = 0.0
        self._later_accepted = self._later_seen = 0.0

    def observe(self, num_verified: int, num_accepted: int) -> None:
        self._first_seen += 1
        if num_accepted:
            self._first_accepted += 1
            self._later_accepted += num_accepted - 1
            self._later_seen += num_accepted - (num_accepted == num_verified)

    def end_step(self) -> None:
        self._first_accepted *= STEP_DECAY
        self._first_seen *= STEP_DECAY
        self._later_accepted *= STEP_DECAY
        self._later_seen *= STEP_DECAY

    def survival(self, depth: int) -> tuple[float, ...]:
        """Return each draft's chance to be accepted with all before it."""
        first = (self._first_accepted + PRIOR_TOKENS * PRIOR_RATE) / (self._first_seen + PRIOR_TOKENS)
        later = (self._later_accepted + PRIOR_TOKENS * first) / (self._later_seen + PRIOR_TOKENS)
        return tuple([first * later**position for position in range(depth)])
