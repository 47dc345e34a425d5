"""Fills the silences of a response stream. Queueing and prefill can take minutes, and proxies give up after one."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

_STALL_S = 0.25

type Write[T] = Callable[[T], Awaitable[None]]


@asynccontextmanager
async def keeping_alive[T](
    write: Write[T], ping: Callable[[], Awaitable[None]], interval_s: float
) -> AsyncIterator[Write[T]]:
    """Yield a wrapper of ``write``, and call ``ping`` after each ``interval_s`` without it, unless that is 0.

    No two calls overlap, and only a cancellation interrupts one.
    """
    if not interval_s:
        yield write
        return
    stream = _Stream(write, ping, interval_s)
    try:
        yield stream.write
    except Exception:
        await stream.ping_lock.acquire()
        raise
    else:
        await stream.ping_lock.acquire()
    finally:
        stream.pinging.cancel()


class _Stream[T]:
    def __init__(self, write: Write[T], ping: Callable[[], Awaitable[None]], interval_s: float) -> None:
        self._write = write
        self._ping = ping
        self._interval_s = interval_s
        self._loop = asyncio.get_running_loop()
        self._due_at = self._loop.time() + interval_s
        self._is_writing = False
        self.ping_lock = asyncio.Lock()  # writes only wait for it, because taking it for every chunk is slow
        # Most streams end before their first ping, and so need no task.
        self.pinging: asyncio.TimerHandle | asyncio.Task[None] = self._loop.call_at(self._due_at, self._start_pinging)

    async def write(self, message: T) -> None:
        self._is_writing = True
        if self.ping_lock.locked():
            await self.ping_lock.acquire()
            self.ping_lock.release()
        await self._write(message)
        self._is_writing = False
        self._due_at = self._loop.time() + self._interval_s

    def _start_pinging(self) -> None:
        self.pinging = self._loop.create_task(self._ping_when_due())

    async def _ping_when_due(self) -> None:
        while True:
            await asyncio.sleep(self._due_at - self._loop.time())
            if self._loop.time() > self._due_at + _STALL_S:
                # The process stood still. A ping sends the status, so a refusal that fell due meanwhile goes first.
                await asyncio.sleep(_STALL_S)
            async with self.ping_lock:
                if self._loop.time() < self._due_at:
                    continue
                if not self._is_writing:
                    try:
                        await self._ping()
                    except Exception:  # noqa: BLE001  # the stream is broken, which the next write reports
                        return
                self._due_at = self._loop.time() + self._interval_s
