"""Worker discovery through Redis. Workers write a heartbeat twice a second, and routers poll at the same rate.

    paceline:{NAME}            the set of the keys below, which avoids a scan
    paceline:{NAME}:ADDRESS    a signature, a space and JSON; expiry depends only on the Redis server's clock

The braces are a hash tag that keeps all keys on one Cluster shard. Routers send the cluster token to every worker they
call, so entries must be signed with it: write access to Redis is not enough to obtain the token.
"""

import asyncio
import hmac
import json
import logging
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from google.protobuf.json_format import MessageToDict

from paceline.common.config.common import RedisRegistry, WorkerConfig
from paceline.common.redis_client.client import RedisClient
from paceline.common.runtime.machine.ports import authority, is_everywhere
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.rpc.trust import Trust
from paceline.common.runtime.worker.service import WorkerService
from paceline.common.types.workers import MAX_MEMBERS, CacheTier, Member, Side

log = logging.getLogger(__name__)

INTERVAL_S = 0.5
TTL_S = 5.0
BUDGET_S = 1.0

OnState = Callable[[CacheTier], None]


class HeartbeatRegistry:
    """The heartbeat entries of one cluster. Failures are logged, not raised."""

    def __init__(self, client: RedisClient, name: str, trust: Trust) -> None:
        self._client = client
        self._trust = trust
        self._set_key = b"paceline:{%b}" % name.encode()
        self._warn = RateLimitedLogger(log)

    async def put(self, member: Member, details: dict[str, Any], ttl_s: float = TTL_S) -> None:
        """Register a worker for ``ttl_s``. ``details`` are informational: routers query the worker directly."""
        fields = {"side": member.side.value, "address": member.address, "draining": member.draining}
        key, body = self._key(member.address), json.dumps(fields | details).encode()
        entry = self._trust.signature(body) + b" " + body
        await self._client.execute([("PSETEX", key, round(1e3 * ttl_s), entry), ("SADD", self._set_key, key)])

    def state(self) -> CacheTier:
        return self._client.state()

    async def remove(self, address: str) -> None:
        await self._client.execute([("UNLINK", self._key(address))])

    async def read(self) -> frozenset[Member] | None:
        """Return the registered workers, or None if Redis did not respond."""
        (keys,) = await self._client.execute([("SRANDMEMBER", self._set_key, MAX_MEMBERS)])
        if not isinstance(keys, list):
            return None
        (entries,) = await self._client.execute([("MGET", *keys)]) if keys else ([],)
        if not isinstance(entries, list):
            return None
        if expired := [key for key, entry in zip(keys, entries, strict=False) if entry is None]:
            # A worker that has just returned is added again by its next heartbeat.
            await self._client.execute([("SREM", self._set_key, *expired)])
        return frozenset(filter(None, (self._parse_entry(entry) for entry in entries if isinstance(entry, bytes))))

    def _parse_entry(self, entry: bytes) -> Member | None:
        signature, _, body = entry.partition(b" ")
        if not hmac.compare_digest(signature, self._trust.signature(body)):
            self._warn("registry: ignoring an entry that isn't signed with this cluster's token")
            return None
        try:
            fields = json.loads(body)
            return Member(Side(fields["side"]), str(fields["address"]), bool(fields["draining"]))
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            self._warn("registry: ignoring a malformed entry: %r", error)
            return None

    def _key(self, address: str) -> bytes:
        return self._set_key + b":" + address.encode()


@asynccontextmanager
async def open_registry(config: RedisRegistry, trust: Trust) -> AsyncIterator[HeartbeatRegistry]:
    """Open the registry. If Redis is unreachable, later calls retry the connection."""
    client = RedisClient(config.redis, budget_s=BUDGET_S, max_pause_s=INTERVAL_S, purpose="registry")
    try:
        await client.start()
        yield HeartbeatRegistry(client, config.name, trust)
    finally:
        await client.close()


async def members(
    config: RedisRegistry, trust: Trust, on_state: OnState | None = None
) -> AsyncGenerator[frozenset[Member]]:
    """Yield the set of workers whenever it changes. ``on_state`` receives the state of Redis after every poll."""
    async with open_registry(config, trust) as registry:
        last = None
        while True:
            current = await registry.read()
            if on_state is not None:
                on_state(registry.state())
            if current is not None and current != last:
                yield (last := current)
            await asyncio.sleep(INTERVAL_S)


async def announce(config: WorkerConfig, trust: Trust, side: Side, service: WorkerService, port: int) -> None:
    """Publish the worker's description, session count and draining state until cancelled."""
    host = config.advertise_host or (socket.gethostname() if is_everywhere(config.host) else config.host)
    address, details = authority(host, port), MessageToDict(service.description, preserving_proto_field_name=True)
    async with open_registry(config.registry, trust) as registry:
        try:
            while True:
                member = Member(side, address, draining=service.draining.is_set())
                await registry.put(member, details | {"sessions": service.sessions})
                await asyncio.sleep(INTERVAL_S)
        finally:
            await registry.remove(address)
