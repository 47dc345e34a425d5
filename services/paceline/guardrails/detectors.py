"""Signals, each judged against its limit.

acceptance     accepted over verified drafts, in a window of rounds, is at least the limit
drift          acceptance of a round's first draft has not fallen to the limit times what it was
calibration    the expected calibration error of the confidence in that draft is at most the limit
latency        milliseconds a token, likewise
error_rate     the share of a window of answers that the cluster failed, likewise
spending       tokens of the last hour, committed or drafted in vain, likewise
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol

from paceline.guardrails.rules import Rule
from paceline.nouns.often import noun
from paceline.rounds.calibration import ece
from paceline.rounds.steering import Scope

ALARM = 36.0  # of the log likelihood ratio
SESSIONS = 3  # that it takes at least to get there
MEMORY = 10  # windows, of what acceptance was
MAX_SESSIONS = 4096


@noun(frozen=True, slots=True)
class Reading:
    """Of a round or, with ``failed``, of an answer."""

    session: str
    scope: Scope  # with the model that the session is paired with
    drafter: str = ""  # whose drafts these were …
    proposer: str = ""  # … and with which model
    drafted: int = 0
    verified: int = 0
    accepted: int = 0
    tokens: int = 0
    confidence: float | None = None  # in the first draft
    seconds: float = 0.0  # since the round before; 0 for an answer's first, which waited for its prompt
    failed: bool | None = None


class Finding(NamedTuple):
    """Whether a signal is beyond its limit, and what it is."""

    bad: bool
    words: str


class Detector(Protocol):
    def add(self, seen: Reading, now: float) -> Finding | None:
        """None while it can't tell."""
        ...

    def again(self) -> None:
        """What was seen under a restriction says nothing of what comes without."""
        ...


class Windows:
    """A figure of so many pairs at a time."""

    def __init__(
        self, rule: Rule, pair: Callable[[Reading], Any], figure: Callable[[Sequence[Any]], float | None]
    ) -> None:
        self._rule, self._pair, self._figure = rule, pair, figure
        self._pairs: list[Any] = []

    def add(self, seen: Reading, now: float) -> Finding | None:
        rule = self._rule
        if pair := self._pair(seen):
            self._pairs.append(pair)
        if len(self._pairs) < rule.window:
            return None
        value, self._pairs = self._figure(self._pairs) or 0.0, []
        bad = value < rule.limit if rule.signal == "acceptance" else value > rule.limit
        return Finding(bad, f"{rule.signal} is {value:.3g}, its limit {rule.limit:g}")

    def again(self) -> None:
        self._pairs = []


class Cusum:
    """Page's test (Biometrika 41, 1954) for a fall of a Bernoulli rate from what it was, learnt over a first window.

    Rounds of a session are not independent: some texts nobody guesses, and a caller may send those on purpose. So no
    session adds more than its part of an alarm. After ``again`` it is Wald's test, from half-way to either end.
    """

    def __init__(self, rule: Rule) -> None:
        self._rule = rule
        self._rate = self._sum = 0.0
        self._learnt = self._rounds = self._hits = 0  # the latter two since the sum was 0
        self._parts: dict[str, float] = {}

    def add(self, seen: Reading, now: float) -> Finding | None:
        if not seen.verified:
            return None
        hit, was = seen.accepted > 0, min(0.99, self._rate)
        self._rounds += 1
        self._hits += hit
        if self._learnt >= self._rule.window:
            step = math.log(self._rule.limit if hit else (1 - self._rule.limit * was) / (1 - was))
            part = self._parts.pop(seen.session, 0.0)
            self._parts[seen.session] = min(part + step, 1.01 * ALARM / SESSIONS)
            self._sum += self._parts[seen.session] - part
            if len(self._parts) > MAX_SESSIONS:
                del self._parts[next(iter(self._parts))]
        if 0 < self._sum < ALARM:
            return None
        words = f"{self._hits} of {self._rounds} first drafts were accepted, where {was:.0%} used to be"
        if self._sum > 0:
            return Finding(True, words)
        # Only what turned out to be no drift is learnt.
        self._learnt = max(self._rounds, min(self._learnt + self._rounds, MEMORY * self._rule.window))
        self._rate += (self._hits - self._rounds * self._rate) / self._learnt
        self._begin(0.0)
        return Finding(False, words)

    def again(self) -> None:
        self._begin(ALARM / 2)

    def _begin(self, at: float) -> None:
        self._sum, self._rounds, self._hits, self._parts = at, 0, 0, {}


class Spending:
    """By minutes."""

    def __init__(self, rule: Rule) -> None:
        self._limit, self._total = rule.limit, 0
        self._minutes: Counter[int] = Counter()

    def add(self, seen: Reading, now: float) -> Finding | None:
        minute, tokens = int(now // 60), seen.tokens + seen.drafted - seen.accepted
        self._minutes[minute] += tokens
        self._total += tokens
        while (oldest := next(iter(self._minutes))) <= minute - 60:
            self._total -= self._minutes.pop(oldest)
        return Finding(self._total > self._limit, f"{self._total} tokens within an hour, of {self._limit:.0f}")

    def again(self) -> None:
        """What is spent is spent."""


def _quotient(pairs: Sequence[tuple[float, float]]) -> float:
    return sum(part for part, _ in pairs) / sum(whole for _, whole in pairs)


_PAIRS: dict[str, Callable[[Reading], Any]] = {  # nothing, of what doesn't count
    "acceptance": lambda seen: seen.verified and (seen.accepted, seen.verified),
    "calibration": lambda seen: seen.verified and seen.confidence is not None and (seen.confidence, seen.accepted > 0),
    "latency": lambda seen: seen.seconds and seen.tokens and (1e3 * seen.seconds, seen.tokens),
    "error_rate": lambda seen: seen.failed is not None and (seen.failed, 1),
}


def detector_of(rule: Rule) -> Detector:
    if rule.signal in _PAIRS:
        return Windows(rule, _PAIRS[rule.signal], ece if rule.signal == "calibration" else _quotient)
    return Cusum(rule) if rule.signal == "drift" else Spending(rule)
