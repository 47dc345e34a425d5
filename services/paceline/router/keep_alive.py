"""Fills the silences of a response stream. Queueing and prefill can take minutes, and proxies give up after one."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import TypeVar

T = TypeVar("T")
Write = Callable[[T], Awaitable[None]]


@asynccontextmanager
async def keeping_alive(
    write: Write[T], ping: Callable[[], Awaitable[None]], interval_s: float
) -> AsyncIterator[Write[T]]:
    """Yield a wrapper of ``write``, and call ``ping`` after each ``interval_s`` without it, unless that is 0.

    No two calls overlap, and only a cancellation interrupts one.
    """
    if not interval_s:
        yield write
        return
    loop, lock = asyncio.get_running_loop(), asyncio.Lock()
    due_at = loop.time() + interval_s
    is_writing = False

    async def write_in_turn(message: T) -> None:
        nonlocal due_at, is_writing
        if lock.locked():  # only pings hold the lock, because taking it for every chunk is slow
            await lock.acquire()
            lock.release()
        is_writing = True
        await write(message)
        is_writing = False
        due_at = loop.time() + interval_s

    async def ping_when_due() -> None:
        nonlocal due_at
        while True:
            await asyncio.sleep(due_at - loop.time())
            async with lock:
                if is_writing:
                    due_at = loop.time() + interval_s
                elif loop.time() >= due_at:
                    try:
                        await ping()
                    except Exception:  # noqa: BLE001  # the stream is broken, which the next write reports
                        return
                    due_at = loop.time() + interval_s

    pinging: asyncio.TimerHandle | asyncio.Task[None]

    def start_pinging() -> None:
        nonlocal pinging
        pinging = loop.create_task(ping_when_due())

    pinging = loop.call_at(due_at, start_pinging)  # most streams end sooner
    try:
        yield write_in_turn
    except Exception:
        await lock.acquire()
        raise
    else:
        await lock.acquire()
    finally:
        pinging.cancel()
