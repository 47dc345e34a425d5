"""A discrete-event simulator: an event queue, one seeded random generator and a transcript."""

import random
from collections import Counter
from collections.abc import Callable

from bench.round_simulator.events import EventScheduler
from tests.sim.provenance import Provenance


class World(EventScheduler):
    """Runs events on one thread in order of virtual time, with ties in scheduling order.

    Invariant: the same seed and scenario produce the same transcript.
    """

    def __init__(self, seed: int) -> None:
        super().__init__()
        self.rng = random.Random(seed)
        self.transcript: list[str] = []
        self.poison: dict[str, int] = {}  # by session id, the length beyond which the session makes its steps fail
        self.occurred = Counter[str]()  # events of the protocol
        self.provenance = Provenance(self.occurred)

    def log(self, line: str) -> None:
        """Append a line to the transcript."""
        self.transcript.append(f"{self.now:10.6f} {line}")

    def run(self, done: Callable[[], bool], limit_s: float) -> None:
        """Run until ``done`` or until no event is left. Raises AssertionError after ``limit_s``, which means a hang."""
        while self._events and not done():
            self.run_next()
            assert self.now <= limit_s, f"still busy after {limit_s} virtual seconds"
