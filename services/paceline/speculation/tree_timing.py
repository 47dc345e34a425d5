"""When a draft worker sends a tree: once per verifier step, as late as still reaches the next step.

    verifier      │ step ends                                  │ next step ends
    draft worker     ╰─ commits ─▶ draft, draft, draft ─ tree ─╯

The verifier measures the round trip as TCP does with timestamps. Commits carry the time at which their step ended, and
a tree echoes it, plus the time spent in the draft worker. The two clocks therefore need not agree.
"""

from __future__ import annotations

from typing import NamedTuple

from paceline.types.draft_tree import Commits
from paceline.types.moving_average import Ema

DEVIATIONS = 1.0  # allowed beyond the mean round trip: a late tree loses a whole step, an early one a few nodes
MARGIN_S = 0.0003  # the engine begins a step slightly before the previous one is seen to end
MAX_JUMP_S = 0.005  # a round trip that exceeds the mean by more was a stall


class DraftRoundTrip:
    """The verifier's estimate."""

    def __init__(self) -> None:
        self._mean_s = Ema(0.1)
        self._deviation_s = Ema(0.1, 0.0)

    def observe(self, echo_us: int, now: float) -> None:
        mean_s = self._mean_s.get(0.0)
        sample_s = min(max(0.0, now - echo_us / 1e6), mean_s + MAX_JUMP_S)
        self._mean_s.add(sample_s)
        self._deviation_s.add(abs(sample_s - self._mean_s.get(0.0)))

    @property
    def allowance_us(self) -> int:
        return round(1e6 * (self._mean_s.get(0.0) + DEVIATIONS * self._deviation_s.get(0.0) + MARGIN_S))


class TreeSchedule(NamedTuple):
    """The draft worker's view of a verifier's steps, on its own clock."""

    due_s: float
    interval_s: float
    echo_offset_s: float | None = None

    @classmethod
    def after(cls, commits: Commits, now: float) -> TreeSchedule:
        """If the round trip exceeds a step, the tree is timed for a later one."""
        step_us = max(1, commits.step_us)
        wait_us = (step_us - commits.draft_round_trip_us) % step_us
        return cls(now + wait_us / 1e6, step_us / 1e6, commits.ended_us / 1e6 - now)

    def next_due_s(self, last_due_s: float) -> float:
        """The next commits may arrive too late to announce the next step, so it is predicted until they do."""
        is_served = self.due_s < last_due_s + self.interval_s / 2
        return max(self.due_s, last_due_s) + self.interval_s if is_served else self.due_s

    def echo_us(self, now: float) -> int:
        return 0 if self.echo_offset_s is None else max(0, round(1e6 * (now + self.echo_offset_s)))
