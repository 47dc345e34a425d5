"""Real Redis servers for tests, which are skipped, saying so, where there is none."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from paceline.redis_client.client import Lane, RedisClient
from paceline.redis_client.local_server import LocalRedisServer, find_program
from paceline.redis_client.resp import Pipeline, Reply, command
from paceline.types.errors import Unavailable

from tests.waiting import PATIENCE_S

MAX_BYTES = 256 << 20


def program() -> str:
    """That of a server."""
    try:
        return find_program()
    except Unavailable as error:
        pytest.skip(f"needs a Redis server: {error}")


@asynccontextmanager
async def serving(*options: str, max_bytes: int = MAX_BYTES) -> AsyncIterator[LocalRedisServer]:
    """A server of the test's own."""
    program()
    async with await LocalRedisServer.start(max_bytes=max_bytes, options=options) as server:
        yield server


@asynccontextmanager
async def reaching(url: str, *, budget_s: float = PATIENCE_S) -> AsyncIterator[RedisClient]:
    """The servers of a URL, looked at. By default they may take whatever a slow machine does."""
    shards = RedisClient(url, budget_s=budget_s)
    try:
        await shards.start()
        yield shards
    finally:
        await shards.close()


async def tell(shards: RedisClient, *words: str) -> Reply:
    """The answer to a command of the test's own."""
    question = Pipeline(command(*(word.encode() for word in words)))
    (reply,) = await shards.execute(Lane.SMALL, [b""], lambda _: question)
    return reply
