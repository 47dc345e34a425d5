"""Where routers exchange usage counters: a local SQLite file and, if the router has one, Redis.

Each router process writes its own counters, which only grow. Merging by maximum is therefore safe to repeat, in any
order, and any router can restore what a store has lost.
"""

from __future__ import annotations

import logging
import os
import sqlite3
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from paceline.config.router import RouterConfig
from paceline.redis_client.client import Command, RedisClient
from paceline.router.shared_state import local_folder, redis_url
from paceline.runtime.bounded_thread import BoundedThread
from paceline.runtime.rate_limited_log import RateLimitedLogger
from paceline.runtime.trust import Trust

log = logging.getLogger(__name__)

OPEN_ATTEMPTS = 3  # routers that create the file at the same moment can fail without waiting for each other
OPEN_RETRY_S = 0.05
RETENTION_S = 35 * 86_400  # longer than any period
FILE_NAME = "budgets-v1.sqlite"
_CREATE = (
    "CREATE TABLE IF NOT EXISTS counters (tenant TEXT, period TEXT, name TEXT, value INTEGER, expires_at REAL, "
    "PRIMARY KEY (tenant, period, name))"
)
_MERGE = (
    "INSERT INTO counters VALUES (?, ?, ?, ?, ?) "
    "ON CONFLICT (tenant, period, name) DO UPDATE SET value = max(value, excluded.value)"
)
_EXPIRE = "DELETE FROM counters WHERE tenant = ? AND expires_at < ?"
_SELECT = "SELECT name, value FROM counters WHERE tenant = ? AND period = ?"


class Account(NamedTuple):
    """One tenant in one period."""

    tenant: str
    period: str  # such as 2026-12 or 2026-12-26


Counters = Mapping[Account, Mapping[str, int]]  # by name, which is "UNIT ROUTER"


class CounterStore(Protocol):
    name: str

    async def exchange(self, counters: Counters, now: float) -> Counters | None:
        """Merge the counters in, and return all those of their accounts; None if the store is unavailable."""

    async def close(self) -> None: ...


def open_stores(config: RouterConfig) -> list[CounterStore]:
    """Return the router's stores. They create no file or connection until they are used."""
    folder = local_folder(config, "budgets", configured=config.budget_state_folder, source_file=config.api_keys_file)
    return [SqliteCounters(folder, config.budget_timeout_s), *([RedisCounters(config)] if redis_url(config) else [])]


class SqliteCounters:
    """Shared by the routers of one machine."""

    name = "folder"

    def __init__(self, folder: Path, timeout_s: float) -> None:
        self._path = folder / FILE_NAME
        self._timeout_s = timeout_s
        self._database: sqlite3.Connection | None = None  # used only by the thread
        self._thread = BoundedThread("budgets")
        self._warn = RateLimitedLogger(log)

    async def exchange(self, counters: Counters, now: float) -> Counters | None:
        try:
            return await self._thread.run(partial(self._exchange, counters, now), self._timeout_s)
        except (OSError, sqlite3.Error) as error:
            self._warn("cannot save budget usage in %s; see budget_state_folder: %r", self._path, error)
            return None

    def _exchange(self, counters: Counters, now: float) -> Counters:
        try:
            with self._connect() as database:
                for account, values in counters.items():
                    if values:
                        database.executemany(_MERGE, [(*account, *item, now + RETENTION_S) for item in values.items()])
                        database.execute(_EXPIRE, (account.tenant, now))
                return {account: dict(database.execute(_SELECT, account)) for account in counters}
        except sqlite3.Error:
            self._disconnect()
            raise

    def _connect(self) -> sqlite3.Connection:
        if self._database is not None and self._path.exists():
            return self._database
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        for _ in range(OPEN_ATTEMPTS - 1):
            with suppress(sqlite3.OperationalError):
                return self._open()
            time.sleep(OPEN_RETRY_S)
        return self._open()

    def _open(self) -> sqlite3.Connection:
        self._disconnect()
        database = self._database = sqlite3.connect(self._path, self._timeout_s)
        database.execute("PRAGMA journal_mode = WAL")
        database.execute("PRAGMA synchronous = NORMAL")  # with WAL, a commit needs no fsync and cannot corrupt the file
        database.execute(_CREATE)
        return database

    def _disconnect(self) -> None:
        if self._database is not None:
            self._database.close()
            self._database = None

    async def close(self) -> None:
        if self._database is not None:
            with suppress(TimeoutError):
                await self._thread.run(self._disconnect, self._timeout_s)
        self._thread.close()


class RedisCounters:
    """One sorted set per account, because ZADD GT is an atomic maximum."""

    name = "redis"

    def __init__(self, config: RouterConfig) -> None:
        self._url = redis_url(config)
        self._timeout_s = config.budget_timeout_s
        self._client: RedisClient | None = None
        # Clusters that have different tokens stay apart even if both have the default name.
        cluster = Trust.of(config).signature(b"budgets " + config.registry.name.encode())[:16]
        self._prefix = b"paceline-budgets:" + cluster

    async def exchange(self, counters: Counters, now: float) -> Counters | None:
        self._client = self._client or RedisClient(self._url, budget_s=self._timeout_s, purpose="budgets")
        await self._client.start()
        keys = {account: self._prefix + f":{account.tenant}:{account.period}".encode() for account in counters}
        commands: list[Command] = []
        for account, values in counters.items():
            if values:
                scores = (part for name, value in values.items() for part in (value, name))
                commands += [("ZADD", keys[account], "GT", *scores), ("EXPIRE", keys[account], RETENTION_S)]
        replies = await self._client.execute([*commands, *(("ZRANGE", k, 0, -1, "WITHSCORES") for k in keys.values())])
        if None in replies:
            return None
        try:
            return {account: _parse(reply) for account, reply in zip(keys, replies[len(commands) :], strict=True)}
        except (ValueError, OverflowError):  # not written by a router
            return None

    async def close(self) -> None:
        if self._client is not None:
            await self._client.close()


def _parse(reply: list[Any]) -> dict[str, int]:
    """RESP3 replies with pairs, and RESP2 with a flat list."""
    flat = [part for item in reply for part in ((item,) if isinstance(item, bytes) else item)]
    return {os.fsdecode(name): int(float(value)) for name, value in zip(flat[::2], flat[1::2], strict=True)}
