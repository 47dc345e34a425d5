"""The Redis server that makes the routers of a local cluster one service.

Its append-only file outlives a crash of the server, but not the cluster: a single router keeps no conversation on disk
either. Budgets also stay in their state folder.
"""

import asyncio

from paceline.common.config.router import RouterConfig
from paceline.common.redis_client.local_server import STATE_OPTIONS, LocalRedisServer, find_program
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.local.child import Observer, Restart
from paceline.local.managed_redis import ManagedRedis

NAME = "state"
MAX_BYTES = 1 << 30


def needs_state_server(config: RouterConfig) -> bool:
    return config.replicas > 1 and not config.state_redis


async def start_state_server(restart: Restart, observe: Observer) -> ManagedRedis:
    """Raises InvalidRequest if no server is installed."""
    try:
        program = await asyncio.to_thread(find_program)
    except Unavailable as error:
        raise InvalidRequest("routers", problem=f"several routers need a Redis server: {error}") from None
    return ManagedRedis(NAME, LocalRedisServer(program, max_bytes=MAX_BYTES, options=STATE_OPTIONS), restart, observe)
