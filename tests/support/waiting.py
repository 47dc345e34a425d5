"""Helpers that wait for a condition instead of sleeping for a fixed time.

``PATIENCE_S`` is the single timeout for anything that must happen. It only catches hangs, so it is far longer than a
slow, loaded machine needs. A test of a deadline sets that deadline itself: a tiny one if it must expire, or
``FOREVER_S`` if it must not.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from inspect import isawaitable
from typing import TypeVar

import psutil

PATIENCE_S = 240.0
"""Shorter than pytest's ``timeout`` in pyproject.toml, so that a failure names the condition that was awaited."""
FOREVER_S = 4 * PATIENCE_S
"""A duration that outlasts every wait, for work that the test expects to be interrupted."""
POLL_S = 0.02
MAX_POLL_S = 0.3
PATIENT_ROUTER = {"draft_deadline_ms": 1e3 * PATIENCE_S, "heartbeat_timeout_ms": 1e3 * PATIENCE_S}
"""Router settings under which only injected faults, never a slow machine, make drafts and verdicts time out."""

T = TypeVar("T")


def _no_details() -> str:
    return ""


def _poll_interval_s(deadline: float) -> float:
    """Poll less often in a long wait, which is usually for a process that needs the CPU to start."""
    waited_s = PATIENCE_S - (deadline - time.monotonic())
    return min(max(POLL_S, waited_s / 5), MAX_POLL_S)


async def until(
    condition: Callable[[], object] | Callable[[], Awaitable[object]],
    description: str = "the condition",
    details: Callable[[], str] = _no_details,
) -> None:
    """Poll until ``condition`` is true. On timeout, fail with ``description`` and the result of ``details()``."""
    deadline = time.monotonic() + PATIENCE_S
    while True:
        result = condition()
        if await result if isawaitable(result) else result:
            return
        assert time.monotonic() < deadline, f"waited {PATIENCE_S:g} s for {description}\n{details()}"
        await asyncio.sleep(_poll_interval_s(deadline))


def until_blocking(condition: Callable[[], object], description: str) -> None:
    """``until`` for tests without an event loop."""
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, f"waited {PATIENCE_S:g} s for {description}"
        time.sleep(_poll_interval_s(deadline))


def doubling_deadlines() -> Iterator[float]:
    """Yield doubling deadlines in seconds.

    A test that needs an event to precede a deadline retries with the next one until the event does.
    """
    seconds = 0.25
    while seconds < PATIENCE_S:
        yield seconds
        seconds *= 2


async def bounded(work: Awaitable[T]) -> T:
    """Await ``work``. Raises TimeoutError if it takes longer than ``PATIENCE_S``."""
    if sys.version_info < (3, 11):  # the SDK's tests also run there
        return await asyncio.wait_for(work, PATIENCE_S)  # noqa: TID251
    async with asyncio.timeout(PATIENCE_S):  # Python 3.11's wait_for loses a cancellation once the work is done
        return await work


def running(pid: int) -> bool:
    """Return whether a process exists and is not a zombie."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


def until_exited(pids: Iterable[int]) -> None:
    """Wait until all of the processes have exited."""
    remaining = list(pids)
    until_blocking(lambda: not any(map(running, remaining)), f"processes to exit: {remaining}")
