"""Where responses are kept: in a router's memory, or in Redis. Each tenant has its own keys."""

import asyncio
import hashlib
import json
import sys
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol

from paceline.redis_client.client import Command, RedisClient
from paceline.types.errors import Unavailable

ENTRY_OVERHEAD_BYTES = 400  # its objects and dictionary slots, with room for a dictionary that is growing
SWEEP_INTERVAL_S = 60.0
REDIS_BUDGET_S = 2.0  # a conversation may have megabytes of images


class Store(Protocol):
    """Reading an entry renews its time to live. Every method raises Unavailable if the store does not answer."""

    async def read(self, tenant: str, keys: Sequence[str]) -> list[bytes | None]: ...

    async def write(self, tenant: str, entries: Mapping[str, bytes]) -> None: ...

    async def claim(self, tenant: str, key: str) -> bool:
        """Add an empty entry, and return whether there was none."""

    async def delete(self, tenant: str, keys: Sequence[str]) -> None: ...

    async def close(self) -> None: ...


class _Entry(NamedTuple):
    value: bytes
    expires_at: float


@dataclass(slots=True)
class _Tenant:
    entries: OrderedDict[str, _Entry] = field(default_factory=OrderedDict)  # least recently used first
    num_bytes: int = 0


class MemoryStore:
    """When it is full, the tenant that holds most loses its least recently used entries."""

    def __init__(self, max_bytes: int, ttl_s: float, clock: Callable[[], float] = time.monotonic) -> None:
        self.num_bytes = 0
        self._max_bytes = max_bytes
        self._ttl_s = ttl_s
        self._clock = clock
        self._tenants: dict[str, _Tenant] = {}
        self._sweep: asyncio.TimerHandle | None = None

    async def read(self, tenant: str, keys: Sequence[str]) -> list[bytes | None]:
        return [self._renew(tenant, key) for key in keys]

    async def write(self, tenant: str, entries: Mapping[str, bytes]) -> None:
        for key, value in entries.items():
            self._add(tenant, key, value)
        while self.num_bytes > self._max_bytes:
            largest = max(self._tenants, key=lambda name: self._tenants[name].num_bytes)
            self._remove(largest, next(iter(self._tenants[largest].entries)))
        if self._sweep is None:
            self._remove_expired()

    async def claim(self, tenant: str, key: str) -> bool:
        is_new = self._renew(tenant, key) is None
        if is_new:
            await self.write(tenant, {key: b""})
        return is_new

    async def delete(self, tenant: str, keys: Sequence[str]) -> None:
        for key in keys:
            self._remove(tenant, key)

    async def close(self) -> None:
        if self._sweep is not None:
            self._sweep.cancel()

    def _renew(self, tenant: str, key: str) -> bytes | None:
        entry = self._remove(tenant, key)
        if entry is None or entry.expires_at <= self._clock():
            return None
        self._add(tenant, key, entry.value)
        return entry.value

    def _add(self, tenant: str, key: str, value: bytes) -> None:
        self._remove(tenant, key)
        held = self._tenants.setdefault(tenant, _Tenant())
        held.entries[key] = _Entry(value, self._clock() + self._ttl_s)
        held.num_bytes += _size(key, value)
        self.num_bytes += _size(key, value)

    def _remove(self, tenant: str, key: str) -> _Entry | None:
        held = self._tenants.get(tenant)
        if held is None or (entry := held.entries.pop(key, None)) is None:
            return None
        held.num_bytes -= _size(key, entry.value)
        self.num_bytes -= _size(key, entry.value)
        if not held.entries:
            del self._tenants[tenant]
        return entry

    def _remove_expired(self) -> None:
        """It runs on a timer, so that text also leaves the memory of an idle router."""
        now = self._clock()
        for tenant, held in list(self._tenants.items()):
            while held.entries:
                key, oldest = next(iter(held.entries.items()))
                if oldest.expires_at > now:
                    break
                self._remove(tenant, key)
        loop = asyncio.get_running_loop()
        self._sweep = loop.call_later(SWEEP_INTERVAL_S, self._remove_expired) if self._tenants else None


def _size(key: str, value: bytes) -> int:
    # The allocator loses some memory between values of different sizes.
    return ENTRY_OVERHEAD_BYTES + sys.getsizeof(key) + len(value) * 9 // 8


class RedisStore:
    """Redis's own ``maxmemory`` bounds its size."""

    def __init__(self, url: str, cluster_name: str, ttl_s: int) -> None:
        self._client = RedisClient(url, budget_s=REDIS_BUDGET_S, purpose="responses")
        self._cluster_name = cluster_name
        self._ttl_s = ttl_s

    async def read(self, tenant: str, keys: Sequence[str]) -> list[bytes | None]:
        names = [self._name(tenant, key) for key in keys]
        # Unlike GET, MGET tells a missing key from a failure.
        reads = [("MGET", name) for name in names]
        replies = await self._execute([*reads, *(("EXPIRE", name, self._ttl_s) for name in names)])
        return [values[0] for values in replies[: len(names)]]

    async def write(self, tenant: str, entries: Mapping[str, bytes]) -> None:
        await self._execute(
            [("SET", self._name(tenant, key), data, "EX", self._ttl_s) for key, data in entries.items()]
        )

    async def claim(self, tenant: str, key: str) -> bool:
        name = self._name(tenant, key)
        count, _ = await self._execute([("INCR", name), ("EXPIRE", name, self._ttl_s)])
        return bool(count == 1)

    async def delete(self, tenant: str, keys: Sequence[str]) -> None:
        await self._execute([("UNLINK", self._name(tenant, key)) for key in keys])

    async def close(self) -> None:
        await self._client.close()

    async def _execute(self, commands: Sequence[Command]) -> list[Any]:
        await self._client.start()
        replies = await self._client.execute(commands)
        if None in replies:
            raise Unavailable("the Redis server that stores responses does not answer")
        return replies

    def _name(self, tenant: str, key: str) -> bytes:
        identity = json.dumps([self._cluster_name, tenant, key]).encode()
        return b"paceline-responses:" + hashlib.sha256(identity).hexdigest().encode()
