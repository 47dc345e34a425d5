"""Virtual time: a queue of timed actions, and a device that its jobs share."""

import heapq
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import count

Action = Callable[[], None]


class EventScheduler:
    def __init__(self) -> None:
        self.now = 0.0
        self._events: list[tuple[float, int, Action]] = []
        self._order = count()

    def at(self, time_s: float, action: Action) -> None:
        heapq.heappush(self._events, (time_s, next(self._order), action))

    def after(self, delay_s: float, action: Action) -> None:
        self.at(self.now + max(0.0, delay_s), action)

    def run_next(self) -> None:
        self.now, _, action = heapq.heappop(self._events)
        action()


@dataclass(slots=True)
class StepClock:
    """Runs ahead of the event queue while a drafter's batch, which executes at once, adds up its steps."""

    now: float = 0.0
    num_steps: int = 0  # this and the next: of a draft model
    num_rows: int = 0

    def advance(self, seconds: float) -> None:
        self.now += seconds


@dataclass(slots=True)
class _Job:
    remaining_s: float
    on_done: Action


class Device:
    """Divides its time equally among the jobs that are running.

    Up to ``capacity`` of them run at full speed. More jobs also take ``contention`` times as long.
    """

    def __init__(self, events: EventScheduler, contention: float = 1.0, capacity: float = 1.0) -> None:
        self._capacity = capacity
        self._contention = contention
        self._events = events
        self._jobs: list[_Job] = []
        self._updated_s = 0.0  # the time that the jobs' progress refers to; in the future during a pause
        self._generation = 0  # a completion that was scheduled for an earlier set of jobs is ignored

    def run(self, duration_s: float, on_done: Action) -> None:
        """Start a job that takes ``duration_s`` when it has the device to itself."""
        if duration_s <= 0:  # it needs no device, so not even a pause delays it
            self._events.after(0.0, on_done)
            return
        self._account()
        self._jobs.append(_Job(duration_s, on_done))
        self._schedule()

    def pause(self, duration_s: float) -> None:
        """Stop all jobs for a while. A compute thread that loses its core stalls the others at their next barrier."""
        self._account()
        self._updated_s += duration_s
        self._schedule()

    @property
    def _slowdown(self) -> float:
        load = len(self._jobs) / self._capacity
        return load * self._contention if load > 1 else 1.0

    def _account(self) -> None:
        elapsed_s = max(0.0, self._events.now - self._updated_s)
        for job in self._jobs:
            job.remaining_s -= elapsed_s / self._slowdown
        self._updated_s += elapsed_s

    def _schedule(self) -> None:
        self._generation += 1
        if self._jobs:
            self._jobs.sort(key=lambda job: job.remaining_s)
            delay_s = max(0.0, self._jobs[0].remaining_s) * self._slowdown
            self._events.at(self._updated_s + delay_s, partial(self._finish, self._generation))

    def _finish(self, generation: int) -> None:
        if generation == self._generation:
            self._account()
            job = self._jobs.pop(0)
            self._schedule()
            job.on_done()
