"""How tests wait: for what happens instead of for time to pass.

``PATIENCE_S`` is the one limit of whatever must happen. It only ends what hangs, so it is far more than a slow machine
with a lot to do takes, and no test passes or fails by how soon something happened. A test that is about a deadline
sets that deadline itself: a tiny one if it has to pass, ``FOREVER_S`` if nothing may wait it out.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from inspect import isawaitable
from typing import TypeVar

import psutil

PATIENCE_S = 240.0
"""Below the tests' own limit (``timeout`` in pyproject.toml), so that what was waited for is told."""
FOREVER_S = 4 * PATIENCE_S
"""How long what has to be ended goes on by itself."""
POLL_S = 0.02
PATIENT_ROUTER = {"draft_deadline_ms": 1e3 * PATIENCE_S, "heartbeat_timeout_ms": 1e3 * PATIENCE_S}
"""Settings of routers where drafts and verdicts are to be lost by faults, and not by a machine that is slow."""

T = TypeVar("T")


def nothing_to_tell() -> str:
    """Nothing beside what was waited for."""
    return ""


async def until(
    holds: Callable[[], object] | Callable[[], Awaitable[object]],
    what: str = "it to come true",
    tell: Callable[[], str] = nothing_to_tell,
) -> None:
    """Wait until something holds; ``what`` it is and what ``tell`` says are in the message of a failure."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        found = holds()
        if await found if isawaitable(found) else found:
            return
        assert time.monotonic() < deadline, f"waited {PATIENCE_S:g} s for {what}\n{tell()}"
        await asyncio.sleep(POLL_S)


def until_blocking(holds: Callable[[], object], what: str) -> None:
    """``until`` for tests without an event loop."""
    deadline = time.monotonic() + PATIENCE_S
    while not holds():
        assert time.monotonic() < deadline, f"waited {PATIENCE_S:g} s for {what}"
        time.sleep(POLL_S)


def longer_and_longer() -> Iterator[float]:
    """Deadlines in seconds, each twice the one before, for tests in which something has to happen before one passes:
    those go on to the next until it did."""
    seconds = 0.25
    while seconds < PATIENCE_S:
        yield seconds
        seconds *= 2


async def bounded(work: Awaitable[T]) -> T:
    """What must come to an end, awaited. Raises TimeoutError if it hangs."""
    async with asyncio.timeout(PATIENCE_S):  # Python 3.11's wait_for forgets a cancellation once the work is done
        return await work


def running(pid: int) -> bool:
    """Whether a process runs, and doesn't merely wait for its parent to look."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def until_gone(pids: Iterable[int]) -> None:
    """Wait until none of some processes runs."""
    left = list(pids)
    until_blocking(lambda: not any(map(running, left)), f"processes to end: {left}")
