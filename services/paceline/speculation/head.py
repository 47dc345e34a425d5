"""A *head* is a drafter inside the verifier's engine. Its drafts need no wait, so remote drafts must beat them."""

from collections.abc import Sequence
from itertools import accumulate, pairwise
from operator import mul

from paceline.common.types.moving_average import Ema
from paceline.common.types.params import MAX_DRAFT_TOKENS
from paceline.speculation.pricing import FREE

INITIAL_ACCEPTED = 1.0  # tokens per round
SESSION_SMOOTHING, SHARED_SMOOTHING = 0.1, 0.01
PRIOR_RATE = 0.7
PRIOR_TOKENS = 8.0
STEP_DECAY = 0.995  # of all counts, so that a proposer that is no longer verified is tried again
_SPANS = [range(start, end) for start, end in pairwise((0, 1, 3, 7, 15, MAX_DRAFT_TOKENS + 1))]  # of positions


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
    """How often a proposer's draft is accepted after all before it were, over all requests.

    The rate is learned for each doubling of the position, since a run that has lasted tends to go on.
    """

    def __init__(self) -> None:
        self._accepted = [0.0] * len(_SPANS)
        self._seen = [0.0] * len(_SPANS)

    def observe(self, num_verified: int, num_accepted: int) -> None:
        for index, span in enumerate(_SPANS):
            if num_accepted < span.stop:
                self._accepted[index] += num_accepted - span.start
                self._seen[index] += num_accepted - span.start + (num_accepted < num_verified)
                return
            self._accepted[index] += len(span)
            self._seen[index] += len(span)

    def end_step(self) -> None:
        self._accepted = [STEP_DECAY * count for count in self._accepted]
        self._seen = [STEP_DECAY * count for count in self._seen]

    def survival(self, depth: int) -> tuple[float, ...]:
        """Return each draft's chance to be accepted with all before it."""
        rates: list[float] = []
        rate = PRIOR_RATE
        for span, accepted, seen in zip(_SPANS, self._accepted, self._seen, strict=True):
            rate = (accepted + PRIOR_TOKENS * rate) / (seen + PRIOR_TOKENS)
            rates += [rate] * len(span)
        return tuple(accumulate(rates[:depth], mul))
