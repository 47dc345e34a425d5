"""Generated traffic for the drift rule, fed to the guardrails' sans-I/O core on a simulated clock.

The figures are assumptions, chosen to be harder than independent rounds. Acceptance differs between kinds of prompt,
between requests of a kind, with a response's length, and between stretches of one response. Requests of one kind also
arrive in short runs. The mean is near the 44 % that the shipped drafter has on the benchmark prompts.
"""

import itertools
import math
import random
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from paceline.speculation.guardrails.guardrails import Guardrails
from paceline.speculation.guardrails.readings import Reading
from paceline.speculation.guardrails.rules import RuleBook, read_rules
from paceline.speculation.steering import Scope

SHIPPED_RULES = Path(__file__).parents[2] / "deploy" / "guardrails.yaml"
SCOPE = Scope("drafter", "target", "default", "")
ROUND_S = 0.025
SYNC_S = 0.5
REPEAT_PROBABILITY = 0.3  # that a request is of the same kind as the one before
CONCENTRATION = 12.0  # of the beta distribution within a kind: a standard deviation of up to 0.14
LENGTH_SIGMA = 0.9  # of the logarithm
MAX_ROUNDS = 2000
STRETCH_ROUNDS = 10  # mean length of a response's easier and harder stretches


class Kind(NamedTuple):
    share: float
    acceptance: float  # of a round's first draft token
    median_rounds: int


KINDS = {
    "chat": Kind(0.40, 0.36, 40),
    "code": Kind(0.20, 0.58, 60),
    "math": Kind(0.15, 0.52, 50),
    "structured": Kind(0.10, 0.78, 12),
    "creative": Kind(0.11, 0.24, 80),
    "unfamiliar language": Kind(0.04, 0.07, 40),
}


def shipped_drift_rule() -> RuleBook:
    book = read_rules(str(SHIPPED_RULES))
    return RuleBook(version=book.version, rules=tuple(rule for rule in book.rules if rule.signal == "drift"))


@dataclass(slots=True)
class _Request:
    replica: Guardrails
    readings: tuple[Reading, Reading]  # of a rejected and an accepted draft
    rounds_left: int
    acceptance: float
    swing: float  # added to the acceptance; its sign changes with each stretch


class Fleet:
    """Replicas that share their state, with ``concurrency`` requests running on randomly chosen ones."""

    def __init__(self, book: RuleBook, seed: int, *, replicas: int = 1, concurrency: int = 16) -> None:
        self.num_requests = self.num_rounds = self.num_alarms = 0
        self._rng = random.Random(seed)
        self._now = self._synced_at = 0.0
        self._replicas = [Guardrails(str(index)) for index in range(replicas)]
        self._store: dict[str, bytes] = {}
        for replica in self._replicas:
            replica.load(book)
        self._arrivals = self._generate()
        self._running = list(itertools.islice(self._arrivals, concurrency))

    def run(self, num_requests: int, *, factor: float = 1.0, until_alarm: bool = False) -> int:
        """Serve requests with their acceptance multiplied by ``factor``. Return how many were started."""
        first, alarms_before, uniform = self.num_requests, self.num_alarms, self._rng.random
        while self.num_requests - first < num_requests and not (until_alarm and self.num_alarms > alarms_before):
            self._now += ROUND_S
            self.num_rounds += len(self._running)
            for index, request in enumerate(self._running):
                if uniform() < 1 / STRETCH_ROUNDS:
                    request.swing = -request.swing
                reading = request.readings[uniform() < factor * (request.acceptance + request.swing)]
                for decision in request.replica.add(reading, self._now):
                    self.num_alarms += decision.event == "fired"
                request.rounds_left -= 1
                if not request.rounds_left:
                    request.replica.add(Reading(reading.session, SCOPE, failed=False), self._now)
                    self._running[index] = next(self._arrivals)
            if len(self._replicas) > 1 and self._now >= self._synced_at + SYNC_S:
                self._sync()
        return self.num_requests - first

    def _sync(self) -> None:
        self._synced_at = self._now
        for replica in self._replicas:
            for key, entry in self._store.items():
                replica.merge(key, entry, self._now)
            self._store = replica.export(self._now)

    def _generate(self) -> Iterator[_Request]:
        rng, kinds = self._rng, list(KINDS.values())
        kind = None
        while True:
            if kind is None or rng.random() >= REPEAT_PROBABILITY:
                (kind,) = rng.choices(kinds, [kind.share for kind in kinds])
            log_length = rng.gauss(0, LENGTH_SIGMA)
            rounds = min(MAX_ROUNDS, math.ceil(kind.median_rounds * math.exp(log_length)))
            mean = min(0.95, kind.acceptance * math.exp(-0.08 * log_length))  # longer responses are harder
            acceptance = rng.betavariate(CONCENTRATION * mean, CONCENTRATION * (1 - mean))
            swing = rng.choice((-0.4, 0.4)) * min(acceptance, 1 - acceptance)
            self.num_requests += 1
            name = str(self.num_requests)
            miss, hit = (Reading(name, SCOPE, "dspark", SCOPE.drafter, 1, 1, count, 1 + count) for count in (0, 1))
            yield _Request(rng.choice(self._replicas), (miss, hit), rounds, acceptance, swing)
