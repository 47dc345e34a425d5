"""Online estimates of the probability that a draft token is accepted.

A drafter sorts its tokens into buckets by what predicts acceptance: a model's confidence, or the length of a lookup's
match. For a drafter that reports no confidences, the router uses the position in the draft. Each bucket's rate is
learned over all sessions, and each session learns one offset to the log-odds, for text that is easier or harder than
usual. Drafts are scored against the text that was then committed, so those that were never verified count too.
"""

import math
from collections.abc import Sequence

PRIOR_WEIGHT = 12.0  # tokens
WINDOW_TOKENS = 400.0  # effective averaging window, in tokens per bucket
SESSION_DECAY = 0.99  # of all counts, per new session: a drafter that stopped being used is eventually tried again
OFFSET_LEARNING_RATE = 0.15
MAX_SINGLE_UPDATES = 16  # a longer draft is scored in one update
MAX_OFFSET_CHANGE = 1.5  # in one update from many tokens
OFFSET_DECAY = 1 - 1 / 128  # per round


class AcceptanceTable:
    """Acceptance rates by bucket. ``priors`` lie strictly between 0 and 1. ``learning_rate`` is that of the offsets."""

    def __init__(
        self, priors: Sequence[float], prior_weight: float = PRIOR_WEIGHT, learning_rate: float = OFFSET_LEARNING_RATE
    ) -> None:
        self.learning_rate = learning_rate
        self._priors = priors
        self._prior_weight = prior_weight
        self._accepted = [0.0] * len(priors)
        self._seen = [0.0] * len(priors)

    def rate(self, bucket: int) -> float:
        weight = self._prior_weight
        return (self._accepted[bucket] + weight * self._priors[bucket]) / (self._seen[bucket] + weight)

    def add(self, bucket: int, *, accepted: bool) -> None:
        self._accepted[bucket] += accepted - self._accepted[bucket] / WINDOW_TOKENS
        self._seen[bucket] += 1 - self._seen[bucket] / WINDOW_TOKENS

    def add_counts(self, bucket: int, num_accepted: int, num_seen: int) -> None:
        kept = (1 - 1 / WINDOW_TOKENS) ** num_seen
        self._accepted[bucket] = kept * self._accepted[bucket] + num_accepted
        self._seen[bucket] = kept * self._seen[bucket] + num_seen

    def rates(self, num_buckets: int) -> list[float]:
        buckets = zip(self._priors[:num_buckets], self._accepted, self._seen, strict=False)
        weight = self._prior_weight
        return [(accepted + weight * prior) / (seen + weight) for prior, accepted, seen in buckets]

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
        if not self._drafts:
            self._base_len = base_len
            return
        buckets = []
        is_accepted = True
        for (token, bucket), committed in zip(self._drafts, text[self._base_len : base_len], strict=False):
            buckets.append(bucket)
            if not (is_accepted := token == committed):
                break
        if len(buckets) > MAX_SINGLE_UPDATES:
            seen = [buckets.count(bucket) for bucket in range(max(buckets) + 1)]
            rejected = [0] * len(seen)
            rejected[buckets[-1]] = int(not is_accepted)
            self.observe_counts(seen, rejected)
        else:
            for count, bucket in enumerate(buckets, 1):
                self.observe(bucket, accepted=is_accepted or count < len(buckets))
        self._base_len = base_len
        self._drafts = []

    def observe(self, bucket: int, *, accepted: bool) -> None:
        self._offset += self._table.learning_rate * (accepted - self.probability(bucket))
        self._table.add(bucket, accepted=accepted)

    def observe_counts(self, seen: Sequence[int], rejected: Sequence[int]) -> None:
        """Like ``observe``, for the numbers of seen and rejected tokens in the first buckets."""
        error = 0.0
        variance = 0.0
        for bucket, probability in enumerate(self.probabilities(len(seen))):
            if num_seen := seen[bucket]:
                num_accepted = num_seen - rejected[bucket]
                error += num_accepted - num_seen * probability
                variance += num_seen * probability * (1 - probability)
                self._table.add_counts(bucket, num_accepted, num_seen)
        # Damped, because single updates would have shrunk as the offset approached its goal.
        learning_rate = self._table.learning_rate
        change = learning_rate * error / (1 + learning_rate * variance)
        self._offset += max(-MAX_OFFSET_CHANGE, min(change, MAX_OFFSET_CHANGE))

    def add(self, token: int, bucket: int) -> float:
        """Record this round's next draft token. Returns its probability of acceptance if all before it are accepted."""
        self._drafts.append((token, bucket))
        return self.probability(bucket)

    def add_all(self, tokens: Sequence[int], buckets: Sequence[int]) -> tuple[float, ...]:
        """Like ``add`` for each token."""
        self._drafts += zip(tokens, buckets, strict=True)
        odds = math.exp(-self._offset)
        by_bucket = {bucket: (rate := self._table.rate(bucket)) / (rate + (1 - rate) * odds) for bucket in set(buckets)}
        return tuple(map(by_bucket.__getitem__, buckets))

    def retract(self, length: int) -> None:
        """Forget this round's draft tokens after the first ``length``."""
        del self._drafts[length:]

    def probability(self, bucket: int) -> float:
        rate = self._table.rate(bucket)
        return rate / (rate + (1 - rate) * math.exp(-self._offset))

    def probabilities(self, num_buckets: int) -> list[float]:
        odds = math.exp(-self._offset)
        return [rate / (rate + (1 - rate) * odds) for rate in self._table.rates(num_buckets)]
