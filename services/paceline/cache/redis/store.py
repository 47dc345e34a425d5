"""Records, and places of records, under keys of their own in Redis: any may be missing without the others.

Nothing is scanned and nothing has companions: what a record is stands in it, and the server decides what goes first.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import takewhile

from paceline.cache.blocks import Buffer, Record
from paceline.cache.redis.shards import Shards, Traffic
from paceline.cache.redis.wire import VALUE_HEADER_BYTES, Question, Reply, about_each, command
from paceline.cache.store import Place
from paceline.nouns.workers import CacheTier

RECORD, PLACE, ANSWER, VERIFIER = b"plr:", b"plp:", b"pla:", b"plv:"
"""What keys begin with."""
SHOWN_BYTES = 24
"""Of a key that Redis gets to see: no two share so many, and with more an index's entry would take over 128 bytes."""


class _Keyspace:
    """Values under keys of one kind.

    Args:
        ttl_s: how long an entry stays; None: until the server needs the room.
    """

    def __init__(self, shards: Shards, prefix: bytes, ttl_s: float | None) -> None:
        self._shards, self._prefix = shards, prefix
        self._ttl = b"%d" % max(1, round(1e3 * ttl_s)) if ttl_s else b""

    async def ask(self, verb: bytes, keys: Sequence[bytes]) -> list[Reply]:
        """What a command answers for each key, by one round trip to each shard."""
        return await self._shards.ask(Traffic.SMALL, list(map(self._name, keys)), partial(about_each, verb))

    async def get(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        """Small values in the order of their keys, by one round trip to each shard; None for a miss."""
        return list(map(_value, await self.ask(b"GET", keys)))

    async def read(self, key: bytes) -> Buffer | None:
        """A large value."""

        def question(names: Sequence[bytes]) -> Question:
            return Question(command(b"GET", *names), first_bytes=VALUE_HEADER_BYTES)

        (reply,) = await self._shards.ask(Traffic.READ, [self._name(key)], question)
        return _value(reply)

    async def write(self, values: Mapping[bytes, Record], lane: Traffic) -> bool:
        """Whether all were taken in."""
        named = {self._name(key): value for key, value in values.items()}

        def question(names: Sequence[bytes]) -> Question:
            return Question([part for name in names for part in self._set(name, named[name])], len(names))

        return all(reply == b"OK" for reply in await self._shards.ask(lane, list(named), question))

    def _name(self, key: bytes) -> bytes:
        return self._prefix + key[:SHOWN_BYTES]

    def _set(self, name: bytes, value: Record) -> list[Buffer]:
        return command(*((b"PSETEX", name, self._ttl) if self._ttl else (b"SET", name)), value=value)


def _value(reply: Reply) -> Buffer | None:
    return reply if isinstance(reply, bytes | memoryview) else None


class RedisStore:
    """A ``Store``. What a call asks for shares one budget (``Shards``), so ask for a few records at a time.

    Args:
        ttl_s: how long a record stays; None: until the server needs the room.
    """

    def __init__(self, shards: Shards, *, ttl_s: float | None = None) -> None:
        self._shards = shards
        self._records = _Keyspace(shards, RECORD, ttl_s)

    async def leading(self, keys: Sequence[bytes]) -> int:
        """See Store."""
        return sum(1 for _ in takewhile(lambda reply: reply == 1, await self._records.ask(b"EXISTS", keys)))

    async def fetch(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        """See Store."""
        return list(await asyncio.gather(*map(self._records.read, keys)))

    async def keep(self, key: bytes, record: Record, parent: bytes | None) -> bool:
        """See Store."""
        return await self._records.write({key: record}, Traffic.WRITE)

    async def drop(self, keys: Sequence[bytes]) -> None:
        """See Store."""
        await self._records.ask(b"UNLINK", keys)

    def state(self) -> CacheTier:
        """See Store."""
        return self._shards.state()

    async def close(self) -> None:
        """See Store. Whatever else uses these shards gets misses from now on."""
        await self._shards.close()


class RedisIndex:
    """An ``Index``.

    Args:
        ttl_s: how long a place stays; None: until the server needs the room.
    """

    def __init__(self, shards: Shards, *, ttl_s: float | None = None) -> None:
        self._places = _Keyspace(shards, PLACE, ttl_s)

    async def find(self, keys: Sequence[bytes]) -> list[Place | None]:
        """See Index."""
        return [None if value is None else Place.unpack(bytes(value)) for value in await self._places.get(keys)]

    async def note(self, places: dict[bytes, Place]) -> None:
        """See Index."""
        await self._places.write({key: (place.pack(),) for key, place in places.items()}, Traffic.SMALL)

    async def forget(self, keys: Sequence[bytes]) -> None:
        """See Index."""
        await self._places.ask(b"UNLINK", keys)


class RedisNotes:
    """What processes tell each other, in values of some hundred bytes at most.

    Args:
        kind: ANSWER, of draft workers (``cache.continuations``), or VERIFIER, of routers (``router.placements``).
        ttl_s: how long one stays; None: until the server needs the room.
    """

    def __init__(self, shards: Shards, kind: bytes, *, ttl_s: float | None = None) -> None:
        self._notes = _Keyspace(shards, kind, ttl_s)

    async def find(self, keys: Sequence[bytes]) -> list[Buffer | None]:
        """Records in the order of their keys, by one concurrent round trip per shard; None for a miss."""
        return await self._notes.get(keys)

    async def keep(self, records: Mapping[bytes, Record]) -> bool:
        """Whether all were taken in."""
        return await self._notes.write(records, Traffic.SMALL)
