"""Keeps workers serving until their router has drained, even if a service manager signals all processes at once.

A supervisor's children have a pipe as standard input. The supervisor writes ``HOLD`` to it when the cluster begins to
stop, and closes it after sending its own signal to that child.
"""

import asyncio
import os
import select
import time

SUPERVISOR_VARIABLE = "PACELINE_SUPERVISOR_PID"
HOLD = b"h"
HOLD_WAIT_S = 1.0  # the supervisor may get its signal after its children
_POLL_S = 0.02
_STDIN = 0


class StopPipe:
    """The supervisor's side. With asyncio's own pipe, a child's orphans would delay the news of its exit."""

    def __init__(self) -> None:
        self._ends: tuple[int, ...] = ()  # the reading end stays open too, so that a write never fails

    def open(self) -> int:
        """Return the standard input for a new process."""
        self.close()
        self._ends = os.pipe()
        return self._ends[0]

    def hold(self) -> None:
        if self._ends:
            os.write(self._ends[1], HOLD)

    def close(self) -> None:
        for end in self._ends:
            os.close(end)
        self._ends = ()


async def wait_for_turn(signals: asyncio.Semaphore) -> None:
    """After a stop signal, wait until this process may act on it. Signals that arrive during a hold count as one."""
    if os.environ.get(SUPERVISOR_VARIABLE) != str(os.getppid()):
        return
    deadline = time.monotonic() + HOLD_WAIT_S
    is_held = False
    while (message := _read()) != b"":
        is_held |= message == HOLD
        if not is_held and time.monotonic() > deadline:
            return
        await asyncio.sleep(_POLL_S)
    if is_held:
        await asyncio.sleep(_POLL_S)  # for the handler of the supervisor's signal
        while not signals.locked():
            await signals.acquire()


def _read() -> bytes | None:
    """Return a byte, nothing at the end of the pipe, or None if it is empty."""
    readable, _, _ = select.select([_STDIN], [], [], 0)
    return os.read(_STDIN, 1) if readable else None
