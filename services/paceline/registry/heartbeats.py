"""Workers announce themselves in Redis, twice a second; routers read it as often.

    paceline:{NAME}            a set of the keys below, so that nothing is scanned
    paceline:{NAME}:ADDRESS    a signature, a space and JSON; it expires by the server's clock, and nobody else's

The braces keep all of it on one shard of a Cluster. Routers bring the cluster's token to whomever they call, so an
entry counts only if it is signed with that token: to write to Redis is not enough to be called.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import logging
import socket
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from google.protobuf.json_format import MessageToDict

from paceline.cache.redis.shards import Shards, Traffic
from paceline.cache.redis.wire import Question, Reply, command
from paceline.nouns.workers import Member, Side
from paceline.rounds.membership import MAX_MEMBERS
from paceline.runtime.complaints import Complaints
from paceline.runtime.config import RedisRegistry, Worker
from paceline.runtime.ports import authority, is_everywhere
from paceline.runtime.trust import Trust
from paceline.runtime.worker import WorkerService

log = logging.getLogger(__name__)

EVERY_S = 0.5
TTL_S = 5.0
BUDGET_S = 1.0


class Roster:
    """The entries of one cluster. Nothing raises: what fails is told in the log."""

    def __init__(self, shards: Shards, name: str, trust: Trust) -> None:
        self._shards, self._trust, self._set = shards, trust, b"paceline:{%b}" % name.encode()
        self._complain = Complaints(log)

    async def put(self, member: Member, facts: dict[str, Any], ttl_s: float = TTL_S) -> None:
        """A worker is there, for so long. ``facts`` are for people and tools: routers ask the worker itself."""
        said = {"side": member.side.value, "address": member.address, "draining": member.draining}
        key, body = self._key(member.address), json.dumps(said | facts).encode()
        await self._ask(b"PSETEX", key, b"%d" % round(1e3 * ttl_s), self._trust.signature(body) + b" " + body)
        await self._ask(b"SADD", self._set, key)

    async def remove(self, address: str) -> None:
        """A worker has ended."""
        await self._ask(b"UNLINK", self._key(address))

    async def read(self) -> frozenset[Member] | None:
        """Who is there; None if Redis didn't say."""
        names = await self._ask(b"SRANDMEMBER", self._set, b"%d" % MAX_MEMBERS)
        if not isinstance(names, list):
            return None
        keys = _texts(names)
        values = await self._ask(b"MGET", *keys) if keys else []
        if not isinstance(values, list):
            return None
        if expired := [key for key, value in zip(keys, values, strict=False) if value is None]:
            await self._ask(b"SREM", self._set, *expired)  # one that is back just now adds itself with its next beat
        return frozenset(filter(None, map(self._member, _texts(values))))

    def _member(self, entry: bytes) -> Member | None:
        signature, _, body = entry.partition(b" ")
        if not hmac.compare_digest(signature, self._trust.signature(body)):
            self._complain("registry: an entry is passed over, for it isn't signed with this cluster's token")
            return None
        try:
            said = json.loads(body)
            return Member(Side(said["side"]), str(said["address"]), bool(said["draining"]))
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            self._complain("registry: an entry is passed over, for it can't be read: %r", error)
            return None

    def _key(self, address: str) -> bytes:
        return self._set + b":" + address.encode()

    async def _ask(self, *words: bytes) -> Reply:
        (reply,) = await self._shards.ask(Traffic.SMALL, [self._set], lambda _: Question(command(*words)))
        return reply


def _texts(replies: Sequence[Reply]) -> list[bytes]:
    return [bytes(each) for each in replies if isinstance(each, bytes | memoryview)]


@asynccontextmanager
async def roster_of(config: RedisRegistry, trust: Trust) -> AsyncIterator[Roster]:
    """Connected, or trying to be."""
    shards = Shards(config.redis, budget_s=BUDGET_S, max_pause_s=BUDGET_S, purpose="registry")
    try:
        await shards.start()
        yield Roster(shards, config.name, trust)
    finally:
        await shards.close()


async def members(config: RedisRegistry, trust: Trust) -> AsyncGenerator[frozenset[Member], None]:
    """A router's source."""
    async with roster_of(config, trust) as roster:
        last = None
        while True:
            found = await roster.read()
            if found is not None and found != last:
                yield (last := found)
            await asyncio.sleep(EVERY_S)


async def announce(config: Worker, trust: Trust, side: Side, service: WorkerService, port: int) -> None:
    """A worker's heartbeats, until cancelled: all that Describe tells, its load, and whether it drains."""
    host = config.advertise_host or (socket.gethostname() if is_everywhere(config.host) else config.host)
    address, facts = authority(host, port), MessageToDict(service.description, preserving_proto_field_name=True)
    async with roster_of(config.registry, trust) as roster:
        try:
            while True:
                member = Member(side, address, draining=service.leaving.is_set())
                await roster.put(member, facts | {"sessions": service.sessions})
                await asyncio.sleep(EVERY_S)
        finally:
            await roster.remove(address)
