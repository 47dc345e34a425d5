"""When a draft worker sends a tree: once per verifier step, as late as still reaches the next step.

    verifier      │ step ends                                  │ next step ends
    draft worker     ╰─ commits ─▶ draft, draft, draft ─ tree ─╯

The verifier measures the round trip as TCP does with timestamps. Commits carry the time at which their step ended, and
a tree echoes it, plus the time spent in the draft worker. The two clocks therefore need not agree.
"""

import math
from typing import NamedTuple

from paceline.common.types.draft_tree import Commits
from paceline.common.types.moving_average import Ema

DEVIATIONS = 1.0  # allowed beyond the mean round trip: a late tree loses a whole step, an early one a few nodes
MARGIN_S = 0.0003  # the engine begins a step slightly before the previous one is seen to end
ARRIVAL_GAIN = 0.1  # weight of the latest commits in their usual delay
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
    next_commits_s: float = 0.0  # when they are expected

    @classmethod
    def after(cls, commits: Commits, now: float, previous: TreeSchedule | None = None) -> TreeSchedule:
        """If the round trip exceeds a step, the tree is timed for a later one.

        Commits that were delayed leave less time, so the schedule counts from when they would usually have arrived.
        """
        if previous is not None and previous.echo_offset_s is not None and commits.ended_us:
            delay_s = now - (commits.ended_us / 1e6 - previous.echo_offset_s)
            if abs(delay_s) < 2 * MAX_JUMP_S:  # otherwise the verifier or its clock may have changed
                now -= (1 - ARRIVAL_GAIN) * delay_s
        step_us = max(1, commits.step_us)
        wait_us = (step_us - commits.draft_round_trip_us) % step_us
        return cls(now + wait_us / 1e6, step_us / 1e6, commits.ended_us / 1e6 - now, now + step_us / 1e6)

    def next_due_s(self, last_due_s: float) -> float:
        """The next commits may arrive too late to announce the next step, so it is predicted until they do."""
        is_served = self.due_s < last_due_s + self.interval_s / 2
        return max(self.due_s, last_due_s) + self.interval_s if is_served else self.due_s

    def echo_us(self, now: float) -> int:
        return 0 if self.echo_offset_s is None else max(0, round(1e6 * (now + self.echo_offset_s)))


class TreeTimer:
    """When trees are due next. The sessions of a verifier share one, so that it is computed once for all."""

    __slots__ = ("due_s", "last_due_s", "schedule")

    def __init__(self, schedule: TreeSchedule, last_due_s: float = -math.inf) -> None:
        self.schedule = schedule
        self.last_due_s = last_due_s
        self.due_s = schedule.next_due_s(last_due_s)

    def advance(self, now: float, pass_s: float) -> bool:
        """Move on to the next step if trees that are sent now serve this one, and return whether they do."""
        if self.due_s >= now + max(pass_s, self.schedule.interval_s / 2):
            return False
        self.last_due_s = max(self.due_s, now - pass_s)
        self.due_s = self.schedule.next_due_s(self.last_due_s)
        return True
