"""Detectors that compare a signal with its rule's limit. A signal is healthy when:

acceptance     accepted / verified draft tokens, over a window of rounds, is at least the limit
drift          the acceptance rate of a round's first draft token has not fallen to limit × its baseline
calibration    the expected calibration error of that token's confidence is at most the limit
latency        the time per token, in milliseconds, is at most the limit
error_rate     the fraction of a window of responses that failed on the server side is at most the limit
spending       the tokens committed or wasted as drafts in the last hour are at most the limit
"""

from collections.abc import Callable, Sequence
from typing import Any, Protocol

from paceline.guardrails.drift import DriftDetector
from paceline.guardrails.readings import Finding, Reading
from paceline.guardrails.rules import Rule
from paceline.guardrails.state import Evidence
from paceline.speculation.calibration import ece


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

    def reset(self, *, suspect: bool) -> None:
        self._pairs = []

    def export(self, now: float) -> Evidence:
        return Evidence()

    def merge(self, evidence: Evidence, now: float) -> None:
        """Each replica fills its own windows, which are samples of the same traffic."""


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


_PAIRS: dict[str, Callable[[Reading], Any]] = {  # Each returns a falsy value for a reading to ignore.
    "acceptance": lambda reading: reading.verified and (reading.accepted, reading.verified),
    "calibration": lambda reading: (
        reading.verified and reading.confidence is not None and (reading.confidence, reading.accepted > 0)
    ),
    "latency": lambda reading: reading.seconds and reading.tokens and (1e3 * reading.seconds, reading.tokens),
    "error_rate": lambda reading: reading.failed is not None and (reading.failed, 1),
}


def make_detector(rule: Rule, replica: str) -> Detector:
    if rule.signal in _PAIRS:
        return WindowDetector(rule, _PAIRS[rule.signal], ece if rule.signal == "calibration" else _ratio)
    return DriftDetector(rule, replica) if rule.signal == "drift" else SpendingDetector(rule, replica)
