"""Detectors that compare a signal with its rule's limit. A signal is healthy when:

acceptance        accepted / verified draft tokens, over a window of rounds, is at least the limit
drift             the acceptance rate of a round's first draft token has not fallen to limit × its baseline
calibration       the expected calibration error of that token's confidence is at most the limit
tokens_per_round  the median response of a window yields at least the limit, counting rounds without drafts too
latency           the time per token, in milliseconds, is at most the limit
error_rate        the fraction of a window of responses that failed on the server side is at most the limit
spending          the tokens committed or wasted as drafts in the last hour are at most the limit
"""

import statistics
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from paceline.speculation.calibration import ece
from paceline.speculation.guardrails.drift import MAX_SESSIONS, DriftDetector
from paceline.speculation.guardrails.readings import Finding, Reading
from paceline.speculation.guardrails.rules import Rule
from paceline.speculation.guardrails.state import Evidence

MIN_RESPONSE_TOKENS = 8  # a shorter response says little about its drafter


class Detector(Protocol):
    def add(self, reading: Reading, now: float) -> Finding | None:
        """Return a finding, or None until there is enough evidence."""
        ...

    def reset(self, *, suspect: bool) -> None:
        """Discard the evidence of an earlier phase. ``suspect`` means that the rule has fired and not recovered."""
        ...

    def export(self, now: float) -> Evidence:
        """Return what this replica knows, including what it has merged."""
        ...

    def merge(self, evidence: Evidence, now: float) -> None:
        """Take in what other replicas, or an earlier process, exported."""
        ...


class WindowDetector:
    """Computes a statistic over consecutive, non-overlapping windows of samples."""

    def __init__(
        self, rule: Rule, sample: Callable[[Reading], Any], statistic: Callable[[Sequence[Any]], float | None]
    ) -> None:
        self._rule = rule
        self._sample = sample
        self._statistic = statistic
        self._samples: list[Any] = []

    def add(self, reading: Reading, now: float) -> Finding | None:
        rule = self._rule
        if sample := self._sample(reading):
            self._samples.append(sample)
        if len(self._samples) < rule.window:
            return None
        value = self._statistic(self._samples) or 0.0
        self._samples = []
        bad = value < rule.limit if rule.signal in {"acceptance", "tokens_per_round"} else value > rule.limit
        return Finding(bad, f"{rule.signal} is {value:.3g}, its limit {rule.limit:g}")

    def reset(self, *, suspect: bool) -> None:
        self._samples = []

    def export(self, now: float) -> Evidence:
        return Evidence()

    def merge(self, evidence: Evidence, now: float) -> None:
        """Each replica fills its own windows, which are samples of the same traffic."""


class _ResponseYields:
    """Adds up each response's rounds, and returns its tokens per round when it ends."""

    def __init__(self) -> None:
        self._running: dict[str, tuple[int, int]] = {}  # tokens and rounds

    def __call__(self, reading: Reading) -> float | None:
        tokens, rounds = self._running.pop(reading.session, (0, 0))
        if reading.failed is not None:
            return tokens / rounds if tokens >= MIN_RESPONSE_TOKENS else None
        if reading.should_gain and reading.seconds:  # a prefill has no drafts
            tokens, rounds = tokens + reading.tokens, rounds + 1
        self._running[reading.session] = tokens, rounds
        if len(self._running) > MAX_SESSIONS:
            del self._running[next(iter(self._running))]
        return None


class SpendingDetector:
    """Counts all replicas' tokens of the last hour in one-minute buckets."""

    def __init__(self, rule: Rule, replica: str) -> None:
        self._limit = rule.limit
        self._replica = replica
        self._minute = self._total = 0
        self._tokens: dict[str, dict[int, int]] = {}  # By replica and minute.

    def add(self, reading: Reading, now: float) -> Finding | None:
        if int(now // 60) != self._minute:
            self._expire(now)
        tokens = reading.tokens + reading.drafted - reading.accepted
        own = self._tokens.setdefault(self._replica, {})
        own[self._minute] = own.get(self._minute, 0) + tokens
        self._total += tokens
        return Finding(self._total > self._limit, f"{self._total} tokens in the last hour, limit {self._limit:.0f}")

    def reset(self, *, suspect: bool) -> None:
        """Keep the counts: spent tokens count regardless of restrictions."""

    def export(self, now: float) -> Evidence:
        self._expire(now)
        return Evidence(tokens_by_minute=self._tokens)

    def merge(self, evidence: Evidence, now: float) -> None:
        for replica, minutes in evidence.tokens_by_minute.items():
            known = self._tokens.setdefault(replica, {})
            known |= {minute: max(tokens, known.get(minute, 0)) for minute, tokens in minutes.items()}
        self._expire(now)

    def _expire(self, now: float) -> None:
        self._minute = int(now // 60)
        self._tokens = {
            replica: recent
            for replica, minutes in sorted(self._tokens.items())
            if (recent := {minute: minutes[minute] for minute in sorted(minutes) if minute > self._minute - 60})
        }
        self._total = sum(sum(minutes.values()) for minutes in self._tokens.values())


def _ratio(pairs: Sequence[tuple[float, float]]) -> float:
    return sum(part for part, _ in pairs) / sum(whole for _, whole in pairs)


_SAMPLES: dict[str, Callable[[Reading], Any]] = {  # Each returns a falsy value for a reading to ignore.
    "acceptance": lambda reading: reading.verified and (reading.accepted, reading.verified),
    "calibration": lambda reading: (
        reading.verified and reading.confidence is not None and (reading.confidence, reading.accepted > 0)
    ),
    "latency": lambda reading: reading.seconds and reading.tokens and (1e3 * reading.seconds, reading.tokens),
    "error_rate": lambda reading: reading.failed is not None and (reading.failed, 1),
}


def make_detector(rule: Rule, replica: str) -> Detector:
    if rule.signal == "tokens_per_round":  # the median, since a repeated answer yields ten times as much as others
        return WindowDetector(rule, _ResponseYields(), statistics.median)
    if rule.signal in _SAMPLES:
        return WindowDetector(rule, _SAMPLES[rule.signal], ece if rule.signal == "calibration" else _ratio)
    return DriftDetector(rule, replica) if rule.signal == "drift" else SpendingDetector(rule, replica)
