"""Detectors that compare a signal with its rule's limit. A signal is healthy when:

acceptance     accepted / verified draft tokens, over a window of rounds, is at least the limit
drift          the acceptance rate of a round's first draft token has not fallen to limit × its baseline
calibration    the expected calibration error of that token's confidence is at most the limit
latency        the time per token, in milliseconds, is at most the limit
error_rate     the fraction of a window of responses that failed on the server side is at most the limit
spending       the tokens committed or wasted as drafts in the last hour are at most the limit
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from paceline.guardrails.rules import Rule
from paceline.rounds.calibration import ece
from paceline.rounds.steering import Scope
from paceline.types.static_frozen import static_frozen_dataclass

ALARM_THRESHOLD = 36.0  # Threshold on the log likelihood ratio.
MIN_ALARM_SESSIONS = 3  # Fewer sessions than this cannot raise an alarm.
BASELINE_WINDOWS = 10  # Length of the baseline's memory.
MAX_SESSIONS = 4096


@static_frozen_dataclass(frozen=True, slots=True)
class Reading:
    """Measurements of one round or, if ``failed`` is not None, the end of a response."""

    session: str
    scope: Scope  # Its drafter is the draft model that the session is paired with.
    drafter: str = ""  # The drafter that proposed this round's tokens.
    proposer: str = ""  # That drafter's model id.
    drafted: int = 0
    verified: int = 0
    accepted: int = 0
    tokens: int = 0
    confidence: float | None = None  # In the first draft token.
    seconds: float = 0.0  # Since the previous round; 0 for the first round, which includes the prefill.
    failed: bool | None = None


class Finding(NamedTuple):
    """Whether a signal violates its limit, with a description of its value."""

    bad: bool
    message: str


class Detector(Protocol):
    def add(self, reading: Reading, now: float) -> Finding | None:
        """Return a finding, or None until there is enough evidence."""
        ...

    def reset(self) -> None:
        """Discard evidence gathered under a restriction, which does not predict unrestricted behaviour."""
        ...


class WindowDetector:
    """Computes a statistic over consecutive, non-overlapping windows of value pairs."""

    def __init__(
        self, rule: Rule, pair: Callable[[Reading], Any], statistic: Callable[[Sequence[Any]], float | None]
    ) -> None:
        self._rule = rule
        self._pair = pair
        self._statistic = statistic
        self._pairs: list[Any] = []

    def add(self, reading: Reading, now: float) -> Finding | None:
        rule = self._rule
        if pair := self._pair(reading):
            self._pairs.append(pair)
        if len(self._pairs) < rule.window:
            return None
        value = self._statistic(self._pairs) or 0.0
        self._pairs = []
        bad = value < rule.limit if rule.signal == "acceptance" else value > rule.limit
        return Finding(bad, f"{rule.signal} is {value:.3g}, its limit {rule.limit:g}")

    def reset(self) -> None:
        self._pairs = []


class CusumDetector:
    """Page's test (Biometrika 41, 1954) for a drop in a Bernoulli rate whose baseline is learnt in a first window.

    A session's rounds are correlated: some text is unpredictable, and a caller may send it on purpose. Each session's
    contribution is therefore capped. After ``reset`` this is Wald's sequential test, starting half-way to the alarm.
    """

    def __init__(self, rule: Rule) -> None:
        self._rule = rule
        self._rate = self._sum = 0.0
        self._baseline_rounds = self._rounds = self._hits = 0  # Rounds and hits count from when the sum was last 0.
        self._session_sums: dict[str, float] = {}

    def add(self, reading: Reading, now: float) -> Finding | None:
        if not reading.verified:
            return None
        hit = reading.accepted > 0
        baseline = min(0.99, self._rate)
        self._rounds += 1
        self._hits += hit
        if self._baseline_rounds >= self._rule.window:
            step = math.log(self._rule.limit if hit else (1 - self._rule.limit * baseline) / (1 - baseline))
            part = self._session_sums.pop(reading.session, 0.0)
            self._session_sums[reading.session] = min(part + step, 1.01 * ALARM_THRESHOLD / MIN_ALARM_SESSIONS)
            self._sum += self._session_sums[reading.session] - part
            if len(self._session_sums) > MAX_SESSIONS:
                del self._session_sums[next(iter(self._session_sums))]
        if 0 < self._sum < ALARM_THRESHOLD:
            return None
        message = f"{self._hits} of {self._rounds} first draft tokens were accepted; the baseline is {baseline:.0%}"
        if self._sum > 0:
            return Finding(True, message)
        # Update the baseline only with rounds that turned out not to be drift.
        self._baseline_rounds = max(
            self._rounds, min(self._baseline_rounds + self._rounds, BASELINE_WINDOWS * self._rule.window)
        )
        self._rate += (self._hits - self._rounds * self._rate) / self._baseline_rounds
        self._restart(0.0)
        return Finding(False, message)

    def reset(self) -> None:
        self._restart(ALARM_THRESHOLD / 2)

    def _restart(self, initial_sum: float) -> None:
        self._sum = initial_sum
        self._rounds = self._hits = 0
        self._session_sums = {}


class SpendingDetector:
    """Counts the tokens of the last hour in one-minute buckets."""

    def __init__(self, rule: Rule) -> None:
        self._limit, self._total = rule.limit, 0
        self._minutes: Counter[int] = Counter()

    def add(self, reading: Reading, now: float) -> Finding | None:
        minute, tokens = int(now // 60), reading.tokens + reading.drafted - reading.accepted
        self._minutes[minute] += tokens
        self._total += tokens
        while (oldest := next(iter(self._minutes))) <= minute - 60:
            self._total -= self._minutes.pop(oldest)
        return Finding(self._total > self._limit, f"{self._total} tokens in the last hour, limit {self._limit:.0f}")

    def reset(self) -> None:
        """Keep the counts: spent tokens count regardless of restrictions."""


def _ratio(pairs: Sequence[tuple[float, float]]) -> float:
    return sum(part for part, _ in pairs) / sum(whole for _, whole in pairs)


_PAIRS: dict[str, Callable[[Reading], Any]] = {  # Each returns a falsy value for a reading to ignore.
    "acceptance": lambda reading: reading.verified and (reading.accepted, reading.verified),
    "calibration": lambda reading: (
        reading.verified and reading.confidence is not None and (reading.confidence, reading.accepted > 0)
    ),
    "latency": lambda reading: reading.seconds and reading.tokens and (1e3 * reading.seconds, reading.tokens),
    "error_rate": lambda reading: reading.failed is not None and (reading.failed, 1),
}


def make_detector(rule: Rule) -> Detector:
    if rule.signal in _PAIRS:
        return WindowDetector(rule, _PAIRS[rule.signal], ece if rule.signal == "calibration" else _ratio)
    return CusumDetector(rule) if rule.signal == "drift" else SpendingDetector(rule)
