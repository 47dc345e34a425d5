"""Keeps workers serving until their router has drained, even if a service manager signals all processes at once.

A supervisor's children have a socket as standard input. The supervisor writes ``HOLD`` to it when the cluster begins to
stop, and closes it after sending its own signal to that child.
"""

import asyncio
import os
import select
import socket
import time

SUPERVISOR_VARIABLE = "PACELINE_SUPERVISOR_PID"
HOLD = b"h"
HOLD_WAIT_S = 1.0  # the supervisor may get its signal after its children
_POLL_S = 0.02
_MAX_PULSES = 4096
STDIN = 0


class StopPipe:
    """The supervisor's side. With asyncio's own pipe, a child's orphans would delay the news of its exit."""

    def __init__(self) -> None:
        self._ends: tuple[socket.socket, ...] = ()  # the child's end stays open too, so that a write never fails

    def open(self) -> int:
        """Return the standard input for a new process."""
        self.close()
        self._ends = socket.socketpair()
        return self._ends[0].fileno()

    def hold(self) -> None:
        if self._ends:
            self._ends[1].send(HOLD)

    def take_pulses(self) -> bool:
        """Whether the child has written anything since the last call. See ``pulse``."""
        try:
            return bool(self._ends and self._ends[1].recv(_MAX_PULSES, socket.MSG_DONTWAIT))
        except BlockingIOError:
            return False

    def close(self) -> None:
        for end in self._ends:
            end.close()
        self._ends = ()


def is_supervised() -> bool:
    return os.environ.get(SUPERVISOR_VARIABLE) == str(os.getppid())


async def wait_for_turn(signals: asyncio.Semaphore) -> None:
    """After a stop signal, wait until this process may act on it. Signals that arrive during a hold count as one."""
    if not is_supervised():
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
    readable, _, _ = select.select([STDIN], [], [], 0)
    try:
        return os.read(STDIN, 1) if readable else None
    except ConnectionResetError:  # the supervisor has closed its end without reading every pulse
        return b""
