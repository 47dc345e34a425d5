"""Shows a supervisor that a child's event loop runs. The child writes to its standard input, which is a socket."""

import asyncio
import os
import socket
from collections.abc import Callable
from contextlib import suppress

import psutil

from paceline.common.runtime.machine.activity import Activity
from paceline.common.runtime.programs.stop_order import STDIN, is_supervised

INTERVAL_S = 1.0
FROZEN_TIMEOUT_S = 15.0
NUM_CHECKS = 15  # per timeout; counting them keeps a pause of the whole machine from looking like a frozen child
BUSY_TIMEOUTS = 8  # a child that computes meanwhile, perhaps in a library that holds the GIL, gets this many timeouts


async def send_pulses() -> None:
    """The child's side. Runs until cancelled, or returns at once without a supervisor."""
    if not is_supervised():
        return
    with suppress(OSError), socket.socket(fileno=os.dup(STDIN)) as supervisor:  # it closes its end to stop the child
        while True:
            with suppress(BlockingIOError):  # the supervisor is paused
                supervisor.send(b".", socket.MSG_DONTWAIT)
            await asyncio.sleep(INTERVAL_S)


async def wait_until_frozen(pid: int, take_pulses: Callable[[], bool], timeout_s: float) -> None:
    """The supervisor's side. Never returns for a child that has sent no pulse, as a router does not."""
    activity = Activity()
    has_pulsed = False
    num_silent_checks = 0
    while num_silent_checks < BUSY_TIMEOUTS * NUM_CHECKS:
        await asyncio.sleep(timeout_s / NUM_CHECKS)
        if take_pulses():
            has_pulsed, num_silent_checks = True, 0
        elif has_pulsed:
            num_silent_checks += 1
            with suppress(psutil.NoSuchProcess):
                if not activity.is_working([psutil.Process(pid)]) and num_silent_checks >= NUM_CHECKS:
                    return
