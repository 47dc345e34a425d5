"""Values under prefixed Redis keys. Each key is independent: nothing is scanned, and Redis may evict any of them."""

from collections.abc import Mapping, Sequence
from typing import Any

from paceline.common.redis_client.bulk import Buffer, BulkRequest, encode_command
from paceline.common.redis_client.client import RedisClient

RECORD_PREFIX = b"plr:"  # KV cache records
LOCATION_PREFIX = b"plp:"  # where records are in segment folders
CONTINUATION_PREFIX = b"pla:"  # completions shared by draft workers (cache.continuations)
PLACEMENT_PREFIX = b"plv:"  # verifier placements shared by routers
KEY_DIGEST_BYTES = 24
"""Keys are truncated to this length: enough to avoid collisions, and short enough for a 128-byte index entry."""
_EXISTS_BATCH = 32


class Keyspace:
    """The keys that share a prefix. Without ``ttl_s``, entries stay until Redis evicts them.

    Shards are queried concurrently. Only the bulk methods are meant for large values. redis-py spends about 10 µs on
    each command, so lookups use multi-key commands, except in a Cluster, where those must stay within one slot.
    """

    def __init__(self, client: RedisClient, prefix: bytes, *, ttl_s: float | None = None) -> None:
        self._client = client
        self._prefix = prefix
        self._set_command = "PSETEX" if ttl_s else "SET"
        self._ttl_args = (b"%d" % max(1, round(1e3 * ttl_s)),) if ttl_s else ()

    async def contains(self, keys: Sequence[bytes]) -> list[bool]:
        """Return whether each key exists. Takes up to two round trips."""
        found = dict.fromkeys(keys, False)
        uncertain = list(keys)
        if len(keys) > _EXISTS_BATCH and not self._client.is_cluster:
            batches = [keys[at : at + _EXISTS_BATCH] for at in range(0, len(keys), _EXISTS_BATCH)]
            counts = await self._client.execute([("EXISTS", *map(self._redis_key, batch)) for batch in batches])
            uncertain = []
            for batch, count in zip(batches, counts, strict=True):
                if count == len(batch):
                    found |= dict.fromkeys(batch, True)
                elif count:
                    uncertain += batch
        replies = await self._execute_per_key("EXISTS", uncertain)
        found |= {key: reply == 1 for key, reply in zip(uncertain, replies, strict=True)}
        return [found[key] for key in keys]

    async def find(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Return the values in key order, with None for a miss."""
        if keys and not self._client.is_cluster:
            [values] = await self._client.execute([("MGET", *map(self._redis_key, keys))])
            return values if isinstance(values, list) and len(values) == len(keys) else [None] * len(keys)
        return [reply if isinstance(reply, bytes) else None for reply in await self._execute_per_key("GET", keys)]

    async def put(self, values: Mapping[bytes, Sequence[Buffer]]) -> bool:
        """Write the values, each given in parts, and return whether all were stored."""
        commands = [
            (self._set_command, self._redis_key(key), *self._ttl_args, b"".join(parts)) for key, parts in values.items()
        ]
        return all(await self._client.execute(commands))

    async def delete(self, keys: Sequence[bytes]) -> None:
        await self._execute_per_key("UNLINK", keys)

    async def read_bulk(self, buffers: Sequence[tuple[bytes, memoryview]]) -> list[bool]:
        """Read each key's value into its buffer, and return whether it exists. See ``BulkRequest``."""
        named = [(self._redis_key(key), into) for key, into in buffers]
        requests = [BulkRequest(name, encode_command(b"GET", name), into) for name, into in named]
        return await self._client.execute_bulk("read", requests)

    async def write_bulk(self, values: Sequence[tuple[bytes, Buffer]]) -> list[bool]:
        named = [(self._redis_key(key), value) for key, value in values]
        requests = [
            BulkRequest(name, encode_command(self._set_command.encode(), name, *self._ttl_args, value=[value]))
            for name, value in named
        ]
        return await self._client.execute_bulk("write", requests)

    async def _execute_per_key(self, command: str, keys: Sequence[bytes]) -> list[Any]:
        return await self._client.execute([(command, self._redis_key(key)) for key in keys])

    def _redis_key(self, key: bytes) -> bytes:
        return self._prefix + key[:KEY_DIGEST_BYTES]
