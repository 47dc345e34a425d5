"""Values under prefixed Redis keys. Each key is independent: nothing is scanned, and Redis may evict any of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from paceline.redis_client.bulk import Buffer, encode_command
from paceline.redis_client.client import RedisClient

RECORD_PREFIX = b"plr:"  # KV cache records
LOCATION_PREFIX = b"plp:"  # where records are in segment folders
CONTINUATION_PREFIX = b"pla:"  # completions shared by draft workers (cache.continuations)
PLACEMENT_PREFIX = b"plv:"  # verifier placements shared by routers
KEY_DIGEST_BYTES = 24
"""Keys are truncated to this length: enough to avoid collisions, and short enough for a 128-byte index entry."""


class Keyspace:
    """The keys that share a prefix. Without ``ttl_s``, entries stay until Redis evicts them.

    Every method takes one concurrent round trip per shard. Only the bulk methods are meant for large values.
    """

    def __init__(self, client: RedisClient, prefix: bytes, *, ttl_s: float | None = None) -> None:
        self._client = client
        self._prefix = prefix
        self._set_command = "PSETEX" if ttl_s else "SET"
        self._ttl_args = (b"%d" % max(1, round(1e3 * ttl_s)),) if ttl_s else ()

    async def exists(self, keys: Sequence[bytes]) -> list[bool]:
        return [reply == 1 for reply in await self._execute_per_key("EXISTS", keys)]

    async def find(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values in key order, with None for a miss."""
        return [reply if isinstance(reply, bytes) else None for reply in await self._execute_per_key("GET", keys)]

    async def put(self, values: Mapping[bytes, Sequence[Buffer]]) -> bool:
        """Write the values, each given in parts, and return whether all were stored."""
        commands = [
            (self._set_command, self._redis_key(key), *self._ttl_args, b"".join(parts)) for key, parts in values.items()
        ]
        return all(await self._client.execute(commands))

    async def delete(self, keys: Sequence[bytes]) -> None:
        await self._execute_per_key("UNLINK", keys)

    async def read_bulk(self, key: bytes) -> Buffer | None:
        name = self._redis_key(key)
        return await self._client.execute_bulk("read", name, encode_command(b"GET", name))

    async def write_bulk(self, key: bytes, parts: Sequence[Buffer]) -> bool:
        name = self._redis_key(key)
        command = encode_command(self._set_command.encode(), name, *self._ttl_args, value=parts)
        return await self._client.execute_bulk("write", name, command) == b"OK"

    async def _execute_per_key(self, command: str, keys: Sequence[bytes]) -> list[Any]:
        return await self._client.execute([(command, self._redis_key(key)) for key in keys])

    def _redis_key(self, key: bytes) -> bytes:
        return self._prefix + key[:KEY_DIGEST_BYTES]
