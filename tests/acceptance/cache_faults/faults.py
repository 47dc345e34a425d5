"""What is done to a Redis server while verifiers keep their blocks in it."""

from __future__ import annotations

import asyncio
import os
import random
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import pairwise
from types import TracebackType
from typing import Self

from paceline.redis_client.keyspace import RECORD_PREFIX
from paceline.redis_client.local_server import LocalRedisServer
from redis.asyncio import Redis
from redis.exceptions import OutOfMemoryError

AGAIN_S = 0.5
"""How soon what came meanwhile is damaged too."""
JUNK_BYTES = 1 << 20


class Victim:
    """A server on a port of its own, so that another can take its place. An ``async with`` starts it.

    Args:
        max_bytes: what it may keep.
    """

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        with socket.socket() as probe:
            probe.bind(("127.0.0.1", 0))
            self._port = int(probe.getsockname()[1])
        self.url = f"redis://127.0.0.1:{self._port}"

    async def __aenter__(self) -> Self:
        await self.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self._client.aclose()
        await self._server.stop()

    async def start(self) -> None:
        """Start an empty one."""
        options = ("--bind", "127.0.0.1", "--port", str(self._port))
        self._server = await LocalRedisServer.start(max_bytes=self.max_bytes, options=options)
        self._client = Redis.from_url(self._server.url, protocol=2)  # by its socket, which verifiers don't know
        self._pid = int((await self._client.info("server"))["process_id"])

    async def lose(self) -> None:
        """kill -9; ``start`` puts another in its place."""
        self.send(signal.SIGKILL)
        await self._client.aclose()
        await self._server.stop()

    def send(self, number: signal.Signals) -> None:
        """A signal."""
        os.kill(self._pid, number)

    async def records(self) -> list[bytes]:
        """Names of all blocks it keeps."""
        return [name async for name in self._client.scan_iter(match=RECORD_PREFIX + b"*", count=1000)]

    @property
    def client(self) -> Redis:
        """To ask it anything."""
        return self._client


# Faults ---------------------------------------------------------------------------------------------------------------
# Each lasts as long as its block. Afterwards the server is as it was, but for what it keeps.

Harm = Callable[[Victim], AbstractAsyncContextManager[None]]


@asynccontextmanager
async def kill(victim: Victim) -> AsyncIterator[None]:
    """kill -9: nobody is there until another, empty one is."""
    await victim.lose()
    yield
    await victim.start()


@asynccontextmanager
async def pause(victim: Victim) -> AsyncIterator[None]:
    """SIGSTOP and SIGCONT: connections stay open, and nobody answers."""
    victim.send(signal.SIGSTOP)
    try:
        yield
    finally:
        victim.send(signal.SIGCONT)


@asynccontextmanager
async def fill(victim: Victim) -> AsyncIterator[None]:
    """Others have filled it to maxmemory, and it may not make room: it refuses what is written."""
    await victim.client.config_set("maxmemory-policy", "noeviction")
    await victim.client.flushall()
    with suppress(OutOfMemoryError):
        for number in range(victim.max_bytes // JUNK_BYTES):
            await victim.client.setrange(f"junk:{number}", JUNK_BYTES - 1, b"?")
    yield
    await victim.client.flushall()
    await victim.client.config_set("maxmemory-policy", "allkeys-lfu")


def repeated(harm: Callable[[Victim], Awaitable[None]]) -> Harm:
    """Something that is done at once and then again and again, since new blocks come."""

    async def go_on(victim: Victim, over: asyncio.Event) -> None:
        while not over.is_set():
            await harm(victim)
            await asyncio.sleep(AGAIN_S)

    @asynccontextmanager
    async def lasting(victim: Victim) -> AsyncIterator[None]:
        await harm(victim)
        over = asyncio.Event()
        going_on = asyncio.create_task(go_on(victim, over))
        yield
        over.set()  # redis-py may miss that it is cancelled
        await going_on

    return lasting


async def flush(victim: Victim) -> None:
    """It forgets everything."""
    await victim.client.flushall()


async def crowd(victim: Victim) -> None:
    """Others write a quarter of what it has room for, and it makes room among the blocks."""
    for _ in range(victim.max_bytes // JUNK_BYTES // 4):
        await victim.client.setrange(f"junk:{os.urandom(8).hex()}", JUNK_BYTES - 1, b"?")


async def truncate(victim: Victim) -> None:
    """Every block loses its second half."""
    for name in await victim.records():
        size = await victim.client.strlen(name)
        await victim.client.set(name, await victim.client.getrange(name, 0, size // 2), xx=True)


async def flip(victim: Victim) -> None:
    """One bit of every block is another."""
    for name in await victim.records():
        size = await victim.client.strlen(name)
        if size:  # it may have gone meanwhile
            place = random.randrange(8 * size)
            await victim.client.setbit(name, place, 1 - await victim.client.getbit(name, place))


async def mix_up(victim: Victim) -> None:
    """Every block but one lies under another's name."""
    for name, other in pairwise(await victim.records()):
        await victim.client.execute_command("COPY", other, name, "REPLACE")


@dataclass(frozen=True, slots=True)
class Fault:
    """Something that is done to a server."""

    name: str
    harm: Harm
    counters: tuple[str, ...]
    """Of the verifiers' own (``cache.tiers.TierCounts``): one of them grows meanwhile, whatever else happens."""

    def shows_in(self, counts: Mapping[str, int]) -> bool:
        """Whether what was counted meanwhile tells of it."""
        return any(map(counts.get, self.counters))


FAULTS = (
    Fault("killed", kill, ("refused",)),
    Fault("paused", pause, ("refused",)),
    Fault("flushed", repeated(flush), ("written",)),
    # A prompt that comes again soon finds its blocks; one that comes after they made room has them written anew.
    Fault("full, makes room", repeated(crowd), ("read", "written")),
    Fault("full, refuses", fill, ("refused",)),
    Fault("values truncated", repeated(truncate), ("damaged",)),
    Fault("bits flipped", repeated(flip), ("damaged",)),
    Fault("values mixed up", repeated(mix_up), ("damaged",)),
)
