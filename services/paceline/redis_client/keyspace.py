"""Values under prefixed Redis keys. Each key is independent: nothing is scanned, and Redis may evict any of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from paceline.redis_client.client import Lane, RedisClient
from paceline.redis_client.resp import VALUE_HEADER_BYTES, Buffer, Pipeline, Reply, command, command_per_key

RECORD_PREFIX = b"plr:"  # KV cache records
LOCATION_PREFIX = b"plp:"  # where records are in segment folders
CONTINUATION_PREFIX = b"pla:"  # completions shared by draft workers (cache.continuations)
PLACEMENT_PREFIX = b"plv:"  # verifier placements shared by routers
KEY_DIGEST_BYTES = 24
"""Keys are truncated to this length: enough to avoid collisions, and short enough for a 128-byte index entry."""


class Keyspace:
    """The keys that share a prefix. Without ``ttl_s``, entries stay until Redis evicts them."""

    def __init__(self, client: RedisClient, prefix: bytes, ttl_s: float | None) -> None:
        self._client, self._prefix = client, prefix
        self._ttl_ms = b"%d" % max(1, round(1e3 * ttl_s)) if ttl_s else b""

    async def execute(self, verb: bytes, keys: Sequence[bytes]) -> list[Reply]:
        """Run a command on each key, using one round trip per shard."""
        return await self._client.execute(Lane.SMALL, list(map(self._redis_key, keys)), partial(command_per_key, verb))

    async def get(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        """Return small values in key order (None for a miss), using one round trip per shard."""
        return list(map(_value, await self.execute(b"GET", keys)))

    async def read(self, key: bytes) -> Buffer | None:
        """Read one large value."""

        def build_pipeline(names: Sequence[bytes]) -> Pipeline:
            return Pipeline(command(b"GET", *names), first_read_bytes=VALUE_HEADER_BYTES)

        (reply,) = await self._client.execute(Lane.READ, [self._redis_key(key)], build_pipeline)
        return _value(reply)

    async def write(self, values: Mapping[bytes, Sequence[Buffer]], lane: Lane) -> bool:
        """Write the values and return whether all were stored."""
        named = {self._redis_key(key): value for key, value in values.items()}

        def build_pipeline(names: Sequence[bytes]) -> Pipeline:
            return Pipeline([part for name in names for part in self._set(name, named[name])], len(names))

        return all(reply == b"OK" for reply in await self._client.execute(lane, list(named), build_pipeline))

    def _redis_key(self, key: bytes) -> bytes:
        return self._prefix + key[:KEY_DIGEST_BYTES]

    def _set(self, name: bytes, value: Sequence[Buffer]) -> list[Buffer]:
        return command(*((b"PSETEX", name, self._ttl_ms) if self._ttl_ms else (b"SET", name)), value=value)


def _value(reply: Reply) -> Buffer | None:
    return reply if isinstance(reply, bytes | memoryview) else None


class SmallValueStore:
    """Values of up to a few hundred bytes that processes share. The arguments are those of ``Keyspace``."""

    def __init__(self, client: RedisClient, prefix: bytes, *, ttl_s: float | None = None) -> None:
        self._keyspace = Keyspace(client, prefix, ttl_s)

    async def find(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        """Return the values in key order (None for a miss), using one concurrent round trip per shard."""
        return await self._keyspace.get(keys)

    async def keep(self, records: Mapping[bytes, Sequence[Buffer]]) -> bool:
        """Write the values and return whether all were stored."""
        return await self._keyspace.write(records, Lane.SMALL)
