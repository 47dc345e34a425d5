"""Decides when streams are written. A write costs far more than a token, so a busy router gathers several rounds."""

import asyncio
from collections import deque
from collections.abc import Callable

BUSY_ROUNDS_PER_S = 500  # a write for each would take about a tenth of a slow core
MAX_WRITES_PER_STEP = 64
LOAD_WINDOW_S = 0.1
_TIMER_RESOLUTION_S = 0.001


class StreamPacer:
    """Holds each stream's rounds for at most ``max_hold_s``, and only while the router is busy.

    The verifiers' steps drive it. Its one timer fires only if a step is late.
    """

    def __init__(self, max_hold_s: float, loop: asyncio.AbstractEventLoop) -> None:
        self._max_hold_s = max_hold_s
        self._loop = loop
        self._held: deque[tuple[float, Callable[[], None]]] = deque()  # deadline and release, oldest first
        self._timer: asyncio.TimerHandle | None = None
        self._window_start = loop.time()
        self._window_steps = 0
        self._window_rounds = 0
        self._step_gap_s = 0.0
        self._steps_per_write = 1

    def hold(self, release: Callable[[], None]) -> None:
        """Call ``release`` when the stream is to be written, at the earliest at the end of the current step."""
        self._held.append((self._loop.time() + self._max_hold_s, release))

    def step_ended(self, num_rounds: int) -> None:
        """Release this step's share of the streams, and those that cannot wait for the next step.

        Writing them all in one step would block the event loop while draft trees wait to be relayed.
        """
        now = self._loop.time()
        self._measure_load(num_rounds, now)
        for _ in range(len(self._held) // self._steps_per_write):
            _, release = self._held.popleft()
            release()
        self._release_due(now + self._step_gap_s)

    def _measure_load(self, num_rounds: int, now: float) -> None:
        self._window_steps += 1
        self._window_rounds += num_rounds
        elapsed_s = now - self._window_start
        if elapsed_s < LOAD_WINDOW_S:
            return
        self._step_gap_s = elapsed_s / self._window_steps
        self._steps_per_write = 1
        if self._window_rounds >= BUSY_ROUNDS_PER_S * elapsed_s:
            # Too many writes would themselves keep the steps far apart, and so prevent any gathering.
            min_steps = self._window_rounds / self._window_steps / MAX_WRITES_PER_STEP
            if min_steps > 1 and self._max_hold_s:
                self._step_gap_s = min(self._step_gap_s, self._max_hold_s / min_steps)
            self._steps_per_write += int(self._max_hold_s / self._step_gap_s)
        self._window_start = now
        self._window_steps = 0
        self._window_rounds = 0

    def _release_due(self, due_by: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._held:
            deadline, release = self._held[0]
            if deadline > due_by:
                self._timer = self._loop.call_at(deadline, self._release_due, deadline + _TIMER_RESOLUTION_S)
                return
            self._held.popleft()
            release()
