"""The ``Store`` that routers share. Each operation is one call of ``store.lua``."""

import asyncio
import time
from collections.abc import Collection, Mapping, Sequence
from importlib.resources import files
from itertools import chain
from typing import Any

from paceline.common.redis_client.client import Command, RedisClient, RedisFull
from paceline.common.types.errors import Unavailable
from paceline.router.http.storage import store
from paceline.router.http.storage.store import Found, Space, data_of, encode_node, entry_name

MAXMEMORY_SHARE = 0.85  # the rest is left to budgets, rate limits, receipts and the server's buffers
OUTAGE_WAIT_S = 30.0  # a failover or a restart of Redis takes less
RETRY_PAUSE_S = 0.25
_FULL = -1  # a reply
_MICROSECONDS = 10**6
_CONSTANTS = {
    "ADMISSION_SHARE": store.ADMISSION_SHARE,
    "ALLOCATOR_FACTOR": store.ALLOCATOR_FACTOR,
    "FULL": _FULL,
    "KEY_BYTES": store.KEY_BYTES,
    "MAXMEMORY_SHARE": MAXMEMORY_SHARE,
    "NODE_OVERHEAD_BYTES": store.NODE_OVERHEAD_BYTES,
    "ROOM_FACTOR": store.ROOM_FACTOR,
    "SHRINK_FACTOR": store.SHRINK_FACTOR,
}
# The constants share the first line with a comment, so the line numbers in errors are the file's.
_SCRIPT = "".join(f"local {name} = {value}; " for name, value in _CONSTANTS.items()).encode()
_SCRIPT += files(__package__).joinpath("store.lua").read_bytes()


class Outages:
    """Tracks Redis outages per tenant (by its keys' hash tag), because Redis Cluster shards fail independently."""

    def __init__(self) -> None:
        self._first_and_last_failure: dict[str, tuple[float, float]] = {}

    def record_failure(self, tag: str, called_at: float, now: float) -> float:
        """Record that a call started at ``called_at`` failed at ``now``. Return the outage's duration in seconds."""
        first, last = self._first_and_last_failure.get(tag, (now, now))
        if called_at - last > OUTAGE_WAIT_S:  # Redis may have recovered while nothing called it
            first = now
        self._first_and_last_failure[tag] = first, now
        return now - first

    def record_success(self, tag: str) -> None:
        self._first_and_last_failure.pop(tag, None)


class RedisStore:
    """Retries calls for the first ``outage_wait_s`` of a Redis outage, to survive a failover, and then fails fast."""

    def __init__(self, client: RedisClient, cluster_name: str, outage_wait_s: float = OUTAGE_WAIT_S) -> None:
        self._client = client
        self._cluster_name = cluster_name
        self._outage_wait_s = outage_wait_s
        self._outages = Outages()

    async def read(self, space: Space, names: Sequence[bytes], num_links: int) -> Mapping[bytes, bytes]:
        reply = await self._call("read", space, int(num_links), *names)
        return dict(zip(reply[::2], reply[1::2], strict=True))

    async def renew(self, space: Space, names: Collection[bytes], *, needs_room: bool) -> None:
        await self._call("renew", space, int(needs_room), *names)

    async def missing(self, space: Space, keys: Sequence[bytes]) -> Sequence[bytes]:
        return list(await self._call("missing", space, *keys))

    async def write(self, space: Space, name: bytes, nodes: Mapping[bytes, bytes], renewed: Collection[bytes]) -> bool:
        return bool(await self._call("write", space, name, len(renewed), *renewed, *chain.from_iterable(nodes.items())))

    async def swap(self, space: Space, name: bytes, expected: bytes, data: bytes) -> Found | None:
        reply = await self._call("swap", space, name, encode_node((), expected), data and encode_node((), data))
        return Found(data_of(reply[0]), reply[1] / _MICROSECONDS) if reply else None

    async def delete(self, space: Space, name: bytes) -> None:
        await self._call("delete", space, name)

    async def sweep(self, space: Space) -> float | None:
        left = await self._call("sweep", space)
        return None if left is None else left / _MICROSECONDS

    async def close(self) -> None:
        await self._client.close()

    async def _call(self, operation: str, space: Space, *arguments: bytes | int) -> Any:
        tag = entry_name(self._cluster_name, space.tenant).hex()  # in braces, it puts the keys on one shard
        keys = [f"paceline-{space.kind}-v2:{{{tag}}}:{part}".encode() for part in ("nodes", "counts", "expiry")]
        ttl = round(space.ttl_s * _MICROSECONDS)
        command = ("EVAL", _SCRIPT, len(keys), *keys, operation, space.max_bytes, ttl, *arguments)
        reply = await self._execute(tag, command)
        if reply == _FULL:
            raise Unavailable("the Redis server for responses is full; its operator can raise its maxmemory")
        return reply

    async def _execute(self, tag: str, command: Command) -> Any:
        """Retry through an outage. A failed call may have taken effect, so every operation must be idempotent."""
        while True:
            called_at = time.monotonic()
            try:
                (reply,) = await self._client.execute_or_raise([command])
            except RedisFull:
                raise
            except Unavailable:
                if self._outages.record_failure(tag, called_at, time.monotonic()) >= self._outage_wait_s:
                    raise
                await asyncio.sleep(RETRY_PAUSE_S)
            else:
                self._outages.record_success(tag)
                return reply
