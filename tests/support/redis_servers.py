"""Real Redis servers for tests. Outside CI, the tests are skipped if no server is installed."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from paceline.common.redis_client.client import CHECK_INTERVAL_S, RedisClient
from paceline.common.redis_client.local_server import STATE_OPTIONS, LocalRedisServer, find_program
from paceline.common.types.errors import Unavailable

from tests.support.installed import missing
from tests.support.waiting import PATIENCE_S

MAX_BYTES = 256 << 20


def program() -> str:
    """Return the path of the server executable, or skip the test."""
    try:
        return find_program()
    except Unavailable as error:
        missing(f"needs a Redis server: {error}")


@asynccontextmanager
async def redis_server(*options: str, max_bytes: int = MAX_BYTES) -> AsyncIterator[LocalRedisServer]:
    program()
    async with await LocalRedisServer.start(max_bytes=max_bytes, options=options) as server:
        yield server


def state_server(*options: str, max_bytes: int = MAX_BYTES):
    """A server for `router.state_redis`."""
    return redis_server(*STATE_OPTIONS, *options, max_bytes=max_bytes)


@asynccontextmanager
async def redis_client(
    url: str, *, budget_s: float = PATIENCE_S, max_pause_s: float = CHECK_INTERVAL_S
) -> AsyncIterator[RedisClient]:
    """A started client. The default budget is long enough for a slow machine."""
    client = RedisClient(url, budget_s=budget_s, max_pause_s=max_pause_s)
    try:
        await client.start()
        yield client
    finally:
        await client.close()


async def run_command(client: RedisClient, *words: str) -> Any:
    """Run a command on a standalone server. Return redis-py's reply, or None on failure."""
    (reply,) = await client.execute([words])
    return reply
