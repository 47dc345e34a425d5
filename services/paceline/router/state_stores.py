"""Where guardrails and routes keep their state: a local folder and Redis. Failures are logged, not raised."""

import asyncio
import hmac
import logging
import os
import tempfile
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Literal, Protocol

from paceline.common.config.router import RouterConfig
from paceline.common.redis_client.client import Command, RedisClient
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.rpc.trust import Trust
from paceline.router.shared_state import CARRY_OVER, cluster_trusts, former_redis_url
from paceline.router.state_server import state_client

log = logging.getLogger(__name__)

BUDGET_S = 0.5
CARRY_OVER_BUDGET_S = 3.0  # saved routes can have megabytes
CLAIM_TTL_S = 10.0  # longer than replicas take to adopt each other's decisions

Feature = Literal["guardrails", "routes"]


class Store(Protocol):
    name: str
    private: bool  # whether it may hold secrets, such as a webhook's URL

    async def read(self, keys: Sequence[str]) -> dict[str, bytes] | None:
        """Return the entries that exist, or None if the store is unavailable."""
        ...

    async def write(self, entries: Mapping[str, bytes], removed: Collection[str]) -> bool:
        """Set some entries and delete others. Return whether that succeeded."""
        ...


class FolderStore:
    """One file per entry, readable only by its owner. The replicas of a router share the folder."""

    name = "folder"
    private = True

    def __init__(self, folder: Path, feature: Feature) -> None:
        self._folder = folder
        self._feature = feature
        self._warn = RateLimitedLogger(log)

    async def read(self, keys: Sequence[str]) -> dict[str, bytes] | None:
        return await asyncio.to_thread(self.read_blocking, keys)

    def read_blocking(self, keys: Sequence[str]) -> dict[str, bytes]:
        entries = {}
        for key in keys:
            with suppress(OSError):  # the entry is then written again, which reports a lasting fault
                entries[key] = self._path(key).read_bytes()
        return entries

    async def write(self, entries: Mapping[str, bytes], removed: Collection[str]) -> bool:
        try:
            await asyncio.to_thread(self._write, entries, removed)
        except OSError as error:
            message = "cannot save %s state; set %s_state_folder to a writable folder: %s"
            self._warn(message, self._feature.removesuffix("s"), self._feature, error)
            return False
        return True

    def _write(self, entries: Mapping[str, bytes], removed: Collection[str]) -> None:
        self._folder.mkdir(parents=True, exist_ok=True)
        for key, entry in entries.items():
            descriptor, staged = tempfile.mkstemp(dir=self._folder, suffix=".part")
            try:
                with os.fdopen(descriptor, "wb") as file:
                    file.write(entry)
                    file.flush()
                    os.fsync(descriptor)
                os.replace(staged, self._path(key))
            finally:
                Path(staged).unlink(missing_ok=True)
        for key in removed:
            self._path(key).unlink(missing_ok=True)

    def _path(self, key: str) -> Path:
        return self._folder / f"{key}.json"


def redis_stores(config: RouterConfig, feature: Feature, *, budget_s: float = BUDGET_S) -> list[RedisStore]:
    """Return the current token's store and any previous token's, which share a client; none without Redis."""
    if not config.state_redis:
        return []
    client = state_client(config, feature, budget_s)
    return [RedisStore(client, trust, config.registry.name, feature) for trust in cluster_trusts(config)]


async def start_stores(config: RouterConfig, stores: Sequence[RedisStore]) -> None:
    """Connect the result of ``redis_stores``, and fill each empty store from the server that 0.6.0 used."""
    if not stores:
        return
    await stores[0].client.start()
    if former_url := former_redis_url(config):
        former = RedisClient(former_url, budget_s=CARRY_OVER_BUDGET_S, purpose=CARRY_OVER)
        try:
            for store in stores:
                await store.fill_from(former)
        finally:
            await former.close()


class RedisStore:
    """One hash per cluster and feature. Entries steer traffic, so they are signed with the cluster token."""

    name = "redis"
    private = False

    def __init__(self, client: RedisClient, trust: Trust, cluster_name: str, feature: Feature) -> None:
        self.client = client
        self._feature = feature
        self._trust = trust
        # Clusters that have different tokens stay apart even if both have the default name.
        cluster = trust.signature(f"{feature} {cluster_name}".encode())[:16]
        self._hash = f"paceline-{feature}:".encode() + cluster
        self._warn = RateLimitedLogger(log)

    async def read(self, keys: Sequence[str]) -> dict[str, bytes] | None:
        (values,) = await self.client.execute([("HMGET", self._hash, *keys)])
        if not isinstance(values, list):
            return None
        entries = {}
        for key, value in zip(keys, values, strict=False):
            if isinstance(value, bytes):
                entry = value.partition(b" ")[2]
                if hmac.compare_digest(value, self._signed(key, entry)):
                    entries[key] = entry
                else:
                    self._warn(
                        "%s: ignoring an entry in Redis that is not signed with this cluster's token", self._feature
                    )
        return entries

    async def write(self, entries: Mapping[str, bytes], removed: Collection[str]) -> bool:
        commands: list[Command] = [("HSET", self._hash, key, self._signed(key, data)) for key, data in entries.items()]
        commands += [("HDEL", self._hash, key) for key in removed]
        return None not in await self.client.execute(commands)

    async def claim(self, alert: str, replica: str) -> bool:
        """Return False if another replica has just claimed the same alert. Without Redis, every replica sends it."""
        key = self._hash + b":" + self._trust.signature(alert.encode())[:16]
        claim = ("SET", key, replica, "NX", "PX", round(1e3 * CLAIM_TTL_S))
        _, owner = await self.client.execute([claim, ("GET", key)])
        return owner in (None, replica.encode())

    async def fill_from(self, other: RedisClient) -> None:
        """Copy this store's entries from another server, unless it has some already."""
        if await self.client.execute([("EXISTS", self._hash)]) == [0] and await other.start():
            (entries,) = await other.execute([("HGETALL", self._hash)])
            await self.client.execute([("HSET", self._hash, *entry) for entry in (entries or {}).items()])

    def _signed(self, key: str, entry: bytes) -> bytes:
        return self._trust.signature(b"%b %b" % (key.encode(), entry)) + b" " + entry
