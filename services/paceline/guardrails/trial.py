"""Canary trial: decide from served sessions whether a candidate drafter is better than the incumbent.

Each session contributes its tokens per round (including rounds without drafts; this is τ if K is fixed) and its tokens
per second. Testing after every session would invalidate ordinary confidence intervals, so this uses asymptotic
confidence sequences (Waudby-Smith et al., arXiv 2103.06476, theorem 2.2), which hold at all times simultaneously.

The candidate is promoted if it yields more tokens per round and is not shown to be slower. It is rolled back if it
yields fewer, is slower, or is not better after ``max_sessions``.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from paceline.guardrails.detectors import Finding, Reading
from paceline.guardrails.rules import Canary
from paceline.rounds.steering import CanarySplit

MIN_SESSION_ROUNDS = 4  # Shorter sessions are ignored.
RHO_SQUARED = 0.1  # ρ² of the theorem: intervals are tightest at about a hundred sessions


@dataclass(slots=True)
class _Mean:
    """Running mean and sum of squared deviations (Welford's algorithm)."""

    count: int = 0
    value: float = 0.0
    squares: float = 0.0

    def add(self, number: float) -> None:
        self.count += 1
        before, self.value = self.value, self.value + (number - self.value) / self.count
        self.squares += (number - before) * (number - self.value)


def _difference(new: _Mean, old: _Mean, alpha: float) -> tuple[float, float]:
    error = math.sqrt(sum(mean.squares / (mean.count - 1) / mean.count for mean in (new, old)))
    time = RHO_SQUARED * min(new.count, old.count)
    radius = error * math.sqrt(2 * (time + 1) / time * math.log(math.sqrt(time + 1) / alpha))
    return new.value - old.value - radius, new.value - old.value + radius


class Trial:
    """``split`` is the traffic split in effect. At 0 or 1, only a new file or a roll_back rule changes it."""

    def __init__(self, canary: Canary) -> None:
        self.canary = canary
        self.split = CanarySplit(canary.candidate, canary.incumbent, canary.share)
        self.finished = canary.share in {0, 1}
        self._means = {model: (_Mean(), _Mean()) for model in (canary.candidate, canary.incumbent)}
        self._sessions: dict[str, tuple[int, int, float]] = {}  # Running sessions: rounds, tokens, seconds.

    def add(self, reading: Reading) -> Finding | None:
        """Return the trial's result once it is decided; ``bad`` means that the candidate lost."""
        rounds, tokens, seconds = self._sessions.pop(reading.session, (0, 0, 0.0))
        model = reading.scope.drafter
        if self.finished or model not in self._means or model == self.split.deprioritised(reading.session):
            return None
        if reading.failed is None:
            if reading.seconds:
                self._sessions[reading.session] = rounds + 1, tokens + reading.tokens, seconds + reading.seconds
            return None
        if rounds < MIN_SESSION_ROUNDS:
            return None
        for mean, whole in zip(self._means[model], (rounds, seconds), strict=True):
            mean.add(tokens / whole)
        return self._verdict()

    def _verdict(self) -> Finding | None:
        canary = self.canary
        new, old = self._means.values()
        if min(new[0].count, old[0].count) < canary.min_sessions:
            return None
        tau, speed = intervals = [_difference(*pair, canary.alpha) for pair in zip(new, old, strict=True)]
        worse = tau[1] < 0 or speed[1] < 0
        self.finished = worse or tau[0] > 0 or new[0].count >= canary.max_sessions
        if not self.finished:
            return None
        summaries = [
            f"{name} {ours.value:.3g} vs {theirs.value:.3g}, difference [{low:+.3g}, {high:+.3g}]"
            for name, ours, theirs, (low, high) in zip(("τ", "tokens/s"), new, old, intervals, strict=True)
        ]
        return Finding(worse or tau[0] <= 0, f"{'; '.join(summaries)}; from {new[0].count} and {old[0].count} sessions")
