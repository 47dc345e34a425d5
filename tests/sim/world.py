"""A discrete-event simulator: an event queue, one seeded random generator and a transcript."""

from __future__ import annotations

import heapq
import random
from collections import Counter
from collections.abc import Callable

from paceline.types.messages import Proposal, Resync, Verdict


class World:
    """Runs events on one thread in order of virtual time, with ties in scheduling order.

    Invariant: the same seed and scenario produce the same transcript.
    """

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.transcript: list[str] = []
        self.poison: dict[str, int] = {}  # by session id, the length beyond which the session makes its steps fail
        self.occurred = Counter[str]()  # events of the credit protocol
        self.proposals: dict[int, tuple[Verdict | Resync, Proposal]] = {}  # what was verified, by the verdict's id()
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._count = 0

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        """Schedule ``action`` to run ``delay_s`` virtual seconds from now."""
        self.at(self.now + max(0.0, delay_s), action)

    def at(self, time_s: float, action: Callable[[], None]) -> None:
        self._count += 1
        heapq.heappush(self._heap, (time_s, self._count, action))

    def log(self, line: str) -> None:
        """Append a line to the transcript."""
        self.transcript.append(f"{self.now:10.6f} {line}")

    def run(self, done: Callable[[], bool], limit_s: float) -> None:
        """Run until ``done`` or until no event is left. Raises AssertionError after ``limit_s``, which means a hang."""
        while self._heap and not done():
            at, _, action = heapq.heappop(self._heap)
            assert at <= limit_s, f"still busy after {limit_s} virtual seconds"
            self.now = at
            action()
