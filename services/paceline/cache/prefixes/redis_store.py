"""The Redis cache tier and the shared index of record locations.

Each record is self-describing and has its own key, so Redis may evict any of them independently.
"""

from collections.abc import Sequence

from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.store import RecordLocation
from paceline.common.redis_client.client import RedisClient
from paceline.common.redis_client.keyspace import LOCATION_PREFIX, RECORD_PREFIX, Keyspace
from paceline.common.types.workers import CacheTier


class RedisBlockStore:
    """A ``Store`` in Redis. Each call has one time budget, so fetch only a few records at a time.

    Without ``ttl_s``, records stay until Redis evicts them.
    """

    def __init__(self, client: RedisClient, *, ttl_s: float | None = None) -> None:
        self._client = client
        self._records = Keyspace(client, RECORD_PREFIX, ttl_s=ttl_s)

    async def contains(self, keys: Sequence[bytes]) -> list[bool]:
        return await self._records.contains(keys)

    async def fetch(self, records: Sequence[Record]) -> list[bool]:
        return await self._records.read_bulk([(record.key, record.data) for record in records])

    async def put(self, records: Sequence[Record]) -> list[bool]:
        return await self._records.write_bulk([(record.key, record.data) for record in records])

    async def delete(self, keys: Sequence[bytes]) -> None:
        await self._records.delete(keys)

    def state(self) -> CacheTier:
        return self._client.state()

    async def close(self) -> None:
        """Close the client. Its other users get misses from then on."""
        await self._client.close()


class RedisIndex:
    """An ``Index`` in Redis. Without ``ttl_s``, locations stay until Redis evicts them."""

    def __init__(self, client: RedisClient, *, ttl_s: float | None = None) -> None:
        self._locations = Keyspace(client, LOCATION_PREFIX, ttl_s=ttl_s)

    async def find(self, keys: Sequence[bytes]) -> list[RecordLocation | None]:
        return [None if value is None else RecordLocation.unpack(value) for value in await self._locations.find(keys)]

    async def publish(self, locations: dict[bytes, RecordLocation]) -> None:
        await self._locations.put({key: (location.pack(),) for key, location in locations.items()})

    async def retract(self, keys: Sequence[bytes]) -> None:
        await self._locations.delete(keys)
