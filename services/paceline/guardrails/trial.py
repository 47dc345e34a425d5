"""A canary's trial: is the candidate better than the incumbent, by what their sessions saw?

Each session gives two numbers: its tokens a round, those without drafts too (it is τ where K is fixed), and a second.
They are looked at after every session, which would make ordinary intervals lie. These are asymptotic confidence
sequences (Waudby-Smith et al., arXiv 2103.06476, theorem 2.2): they hold at all times at once.

Promoted: more tokens a round, and not shown to be slower. Rolled back: fewer, or slower, or not better in the end.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from paceline.guardrails.detectors import Finding, Reading
from paceline.guardrails.rules import Canary
from paceline.rounds.steering import Split

LEAST_ROUNDS = 4  # of a session that counts
TIGHTEST = 0.1  # ρ² of the theorem: intervals are tightest at about a hundred sessions


@dataclass(slots=True)
class _Mean:
    """Welford's."""

    count: int = 0
    value: float = 0.0
    squares: float = 0.0

    def add(self, number: float) -> None:
        self.count += 1
        before, self.value = self.value, self.value + (number - self.value) / self.count
        self.squares += (number - before) * (number - self.value)


def _difference(new: _Mean, old: _Mean, alpha: float) -> tuple[float, float]:
    error = math.sqrt(sum(each.squares / (each.count - 1) / each.count for each in (new, old)))
    time = TIGHTEST * min(new.count, old.count)
    reach = error * math.sqrt(2 * (time + 1) / time * math.log(math.sqrt(time + 1) / alpha))
    return new.value - old.value - reach, new.value - old.value + reach


class Trial:
    """``split`` is what is in force; once it is 0 or 1 nothing changes it but a new file, or a rule that rolls back."""

    def __init__(self, canary: Canary) -> None:
        self.canary, self.split = canary, Split(canary.candidate, canary.incumbent, canary.share)
        self.over = canary.share in {0, 1}
        self._means = {model: (_Mean(), _Mean()) for model in (canary.candidate, canary.incumbent)}
        self._sessions: dict[str, tuple[int, int, float]] = {}  # under way: rounds, tokens, seconds

    def add(self, seen: Reading) -> Finding | None:
        """The verdict, once: bad if the candidate is."""
        rounds, tokens, seconds = self._sessions.pop(seen.session, (0, 0, 0.0))
        model = seen.scope.drafter
        if self.over or model not in self._means or model == self.split.passed_over(seen.session):
            return None
        if seen.failed is None:
            if seen.seconds:
                self._sessions[seen.session] = rounds + 1, tokens + seen.tokens, seconds + seen.seconds
            return None
        if rounds < LEAST_ROUNDS:
            return None
        for mean, whole in zip(self._means[model], (rounds, seconds), strict=True):
            mean.add(tokens / whole)
        return self._verdict()

    def _verdict(self) -> Finding | None:
        canary, (new, old) = self.canary, self._means.values()
        if min(new[0].count, old[0].count) < canary.min_sessions:
            return None
        tau, speed = intervals = [_difference(*pair, canary.alpha) for pair in zip(new, old, strict=True)]
        worse = tau[1] < 0 or speed[1] < 0
        self.over = worse or tau[0] > 0 or new[0].count >= canary.max_sessions
        if not self.over:
            return None
        told = [
            f"{name} {ours.value:.3g} for {theirs.value:.3g}, a difference of [{low:+.3g}, {high:+.3g}]"
            for name, ours, theirs, (low, high) in zip(("τ", "tokens/s"), new, old, intervals, strict=True)
        ]
        return Finding(worse or tau[0] <= 0, f"{'; '.join(told)}; of {new[0].count} and {old[0].count} sessions")
