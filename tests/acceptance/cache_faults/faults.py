"""Faults for a private Redis server in which verifiers store KV blocks."""

import asyncio
import os
import random
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import Self

from paceline.common.redis_client.keyspace import RECORD_PREFIX
from paceline.common.redis_client.local_server import LocalRedisServer
from redis.asyncio import Redis
from redis.exceptions import OutOfMemoryError

from bench.lib.ports import free_port

REPEAT_INTERVAL_S = 0.5
JUNK_BYTES = 1 << 20


class RedisUnderTest:
    """A Redis server that keeps its TCP port across restarts. ``async with`` starts and stops it."""

    client: Redis
    """Connected through the server's Unix socket, which the verifiers do not use."""

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self._port = free_port()
        self.url = f"redis://127.0.0.1:{self._port}"

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        await self.stop()

    async def start(self) -> None:
        """Start an empty server."""
        options = ("--bind", "127.0.0.1", "--port", str(self._port))
        self._server = await LocalRedisServer.start(max_bytes=self.max_bytes, options=options)
        self.client = Redis.from_url(self._server.url, protocol=2)
        self._pid = int((await self.client.info("server"))["process_id"])

    async def stop(self) -> None:
        await self.client.aclose()
        await self._server.stop()

    def send_signal(self, signum: signal.Signals) -> None:
        os.kill(self._pid, signum)

    async def block_keys(self) -> list[bytes]:
        return [key async for key in self.client.scan_iter(match=RECORD_PREFIX + b"*", count=1000)]


Injector = Callable[[RedisUnderTest], AbstractAsyncContextManager[None]]
"""Keeps a fault active within its block. Afterwards the server is as before, except for its contents."""


@asynccontextmanager
async def kill(redis: RedisUnderTest) -> AsyncIterator[None]:
    """Kill the server, and start an empty one after the block."""
    redis.send_signal(signal.SIGKILL)
    await redis.stop()
    yield
    await redis.start()


@asynccontextmanager
async def pause(redis: RedisUnderTest) -> AsyncIterator[None]:
    """Suspend the server, so that its connections stay open but get no replies."""
    redis.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        redis.send_signal(signal.SIGCONT)


@asynccontextmanager
async def fill_without_eviction(redis: RedisUnderTest) -> AsyncIterator[None]:
    """Fill the server to maxmemory with eviction disabled, so that it rejects writes."""
    await redis.client.config_set("maxmemory-policy", "noeviction")
    await redis.client.flushall()
    with suppress(OutOfMemoryError):
        for index in range(redis.max_bytes // JUNK_BYTES):
            await redis.client.setrange(f"junk:{index}", JUNK_BYTES - 1, b"?")
    yield
    await redis.client.flushall()
    await redis.client.config_set("maxmemory-policy", "allkeys-lfu")


def repeated(damage: Callable[[RedisUnderTest], Awaitable[None]]) -> Injector:
    """Apply ``damage`` at once and then periodically, so that it also affects newly written blocks."""

    async def repeat(redis: RedisUnderTest, stop: asyncio.Event) -> None:
        while not stop.is_set():
            await damage(redis)
            await asyncio.sleep(REPEAT_INTERVAL_S)

    @asynccontextmanager
    async def inject(redis: RedisUnderTest) -> AsyncIterator[None]:
        await damage(redis)
        stop = asyncio.Event()  # redis-py can swallow a cancellation
        repeating = asyncio.create_task(repeat(redis, stop))
        yield
        stop.set()
        await repeating

    return inject


async def flush(redis: RedisUnderTest) -> None:
    await redis.client.flushall()


async def force_evictions(redis: RedisUnderTest) -> None:
    """Write a quarter of maxmemory in unrelated keys, so that the server evicts blocks."""
    for _ in range(redis.max_bytes // JUNK_BYTES // 4):
        await redis.client.setrange(f"junk:{os.urandom(8).hex()}", JUNK_BYTES - 1, b"?")


async def truncate(redis: RedisUnderTest) -> None:
    """Cut off the second half of every block."""
    for key in await redis.block_keys():
        num_bytes = await redis.client.strlen(key)
        await redis.client.set(key, await redis.client.getrange(key, 0, num_bytes // 2), xx=True)


async def flip_bits(redis: RedisUnderTest) -> None:
    """Flip one random bit in every block."""
    for key in await redis.block_keys():
        num_bytes = await redis.client.strlen(key)
        if num_bytes:  # the key may have been deleted since the scan
            offset = random.randrange(8 * num_bytes)
            await redis.client.setbit(key, offset, 1 - await redis.client.getbit(key, offset))


async def swap_values(redis: RedisUnderTest) -> None:
    """Overwrite every block but one with the value of another key."""
    for key, other_key in pairwise(await redis.block_keys()):
        await redis.client.execute_command("COPY", other_key, key, "REPLACE")


@dataclass(frozen=True, slots=True)
class Fault:
    name: str
    inject: Injector
    counters: tuple[str, ...]
    """Fields of the verifiers' ``TierCounts``, at least one of which must increase during the fault."""

    def shows_in(self, counts: Mapping[str, int]) -> bool:
        """Return whether these counter increments include an expected one."""
        return any(map(counts.get, self.counters))


FAULTS = (
    Fault("killed", kill, ("refused",)),
    Fault("paused", pause, ("refused",)),
    Fault("flushed", repeated(flush), ("written",)),
    # A prompt that repeats before its blocks are evicted reads them. One that repeats later writes them again.
    Fault("full, evicting", repeated(force_evictions), ("read", "written")),
    Fault("full, rejecting", fill_without_eviction, ("refused",)),
    Fault("values truncated", repeated(truncate), ("damaged",)),
    Fault("bits flipped", repeated(flip_bits), ("damaged",)),
    Fault("values swapped", repeated(swap_values), ("damaged",)),
)
