"""Online estimates of the probability that a draft token is accepted.

A drafter sorts its tokens into buckets by what predicts acceptance: a model's confidence, or the length of a lookup's
match. For a drafter that reports no confidences, the router uses the position in the draft. Each bucket's rate is
learned over all sessions, and each session learns one offset to the log-odds, for text that is easier or harder than
usual. Drafts are scored against the text that was then committed, so those that were never verified count too.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

PRIOR_WEIGHT = 12.0  # tokens
WINDOW_TOKENS = 400.0  # effective averaging window, in tokens per bucket
SESSION_DECAY = 0.99  # of all counts, per new session: a drafter that stopped being used is eventually tried again
OFFSET_LEARNING_RATE = 0.15
OFFSET_DECAY = 1 - 1 / 128  # per round


class AcceptanceTable:
    """Acceptance rates by bucket. ``priors`` lie strictly between 0 and 1."""

    def __init__(self, priors: Sequence[float]) -> None:
        self._priors = priors
        self._accepted = [0.0] * len(priors)
        self._seen = [0.0] * len(priors)

    def rate(self, bucket: int) -> float:
        return (self._accepted[bucket] + PRIOR_WEIGHT * self._priors[bucket]) / (self._seen[bucket] + PRIOR_WEIGHT)

    def add(self, bucket: int, *, accepted: bool) -> None:
        self._accepted[bucket] += accepted - self._accepted[bucket] / WINDOW_TOKENS
        self._seen[bucket] += 1 - self._seen[bucket] / WINDOW_TOKENS

    def new_session(self) -> SessionAcceptance:
        self._accepted = [count * SESSION_DECAY for count in self._accepted]
        self._seen = [count * SESSION_DECAY for count in self._seen]
        return SessionAcceptance(self)


class SessionAcceptance:
    """One session's view of a table."""

    def __init__(self, table: AcceptanceTable) -> None:
        self._table = table
        self._offset = 0.0
        self._base_len = 0
        self._drafts: list[tuple[int, int]] = []  # token and bucket, following the first _base_len tokens

    def begin_round(self, text: Sequence[int], base_len: int) -> None:
        """Score the previous round's drafts against ``text[:base_len]``, up to the first mismatch."""
        self._offset *= OFFSET_DECAY
        for (token, bucket), committed in zip(self._drafts, text[self._base_len : base_len], strict=False):
            self.observe(bucket, accepted=token == committed)
            if token != committed:
                break
        self._base_len = base_len
        self._drafts = []

    def observe(self, bucket: int, *, accepted: bool) -> None:
        self._offset += OFFSET_LEARNING_RATE * (accepted - self.probability(bucket))
        self._table.add(bucket, accepted=accepted)

    def add(self, token: int, bucket: int) -> float:
        """Record this round's next draft token. Returns its probability of acceptance if all before it are accepted."""
        self._drafts.append((token, bucket))
        return self.probability(bucket)

    def retract(self, length: int) -> None:
        """Forget this round's draft tokens after the first ``length``."""
        del self._drafts[length:]

    def probability(self, bucket: int) -> float:
        rate = self._table.rate(bucket)
        return rate / (rate + (1 - rate) * math.exp(-self._offset))
