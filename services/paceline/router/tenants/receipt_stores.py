"""Where routers keep receipts until they expire: a local SQLite file and, if there is one, `state_redis`.

If no store has its receipt, a resume is charged as a new request.
"""

import asyncio
import logging
import sqlite3
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Protocol

from paceline.common.redis_client.client import RedisClient
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.router.audit.resumes import RESUME_WINDOW_S
from paceline.router.tenants.host_files import file_name
from paceline.router.tenants.sqlite_file import FILE_ERRORS, SqliteFile

log = logging.getLogger(__name__)


_CLAIM_RETENTION_S = 86_400  # a stream that was resumed elsewhere may go on renewing its receipt
_SCHEMA = """
CREATE TABLE IF NOT EXISTS receipts (key TEXT PRIMARY KEY, value BLOB, expires_at REAL);
CREATE INDEX IF NOT EXISTS by_expiry ON receipts (expires_at);
"""


class ReceiptStore(Protocol):
    async def put(self, receipts: Mapping[str, bytes]) -> None: ...

    async def get(self, key: str) -> bytes:
        """Return the receipt, or no bytes."""

    async def claim(self, key: str) -> bool | None:
        """Return True to only one caller, over all routers, and None if the store is unavailable."""

    async def close(self) -> None: ...


class ReplicatedReceipts:
    """Writes to all stores and reads from the first that has a receipt, so that one store may be down."""

    def __init__(self, *stores: ReceiptStore) -> None:
        self._stores = stores

    async def put(self, receipts: Mapping[str, bytes]) -> None:
        await asyncio.gather(*(store.put(receipts) for store in self._stores))

    async def get(self, key: str) -> bytes:
        return next(filter(None, await asyncio.gather(*(store.get(key) for store in self._stores))), b"")

    async def claim(self, key: str) -> bool | None:
        answers = set(await asyncio.gather(*(store.claim(key) for store in self._stores))) - {None}
        return all(answers) if answers else None

    async def close(self) -> None:
        await asyncio.gather(*(store.close() for store in self._stores))


class RedisReceipts:
    """Keys are digests of random session ids, so clusters that share a server need no namespaces."""

    def __init__(self, client: RedisClient) -> None:
        self._client = client

    async def put(self, receipts: Mapping[str, bytes]) -> None:
        await self._client.start()
        await self._client.execute([("SET", _key(key), data, "EX", RESUME_WINDOW_S) for key, data in receipts.items()])

    async def get(self, key: str) -> bytes:
        await self._client.start()
        (reply,) = await self._client.execute([("GET", _key(key))])
        return reply if isinstance(reply, bytes) else b""

    async def claim(self, key: str) -> bool | None:
        await self._client.start()
        count, _ = await self._client.execute([("INCR", _key(key)), ("EXPIRE", _key(key), _CLAIM_RETENTION_S)])
        return None if count is None else bool(count == 1)

    async def close(self) -> None:
        await self._client.close()


class FormerReceipts(RedisReceipts):
    """Only reads the receipts of routers up to 0.6.0, whose streams are resumed here during an upgrade."""

    async def put(self, receipts: Mapping[str, bytes]) -> None:
        pass

    async def claim(self, key: str) -> bool | None:
        return None


def _key(key: str) -> bytes:
    return f"paceline-receipts-v1:{key}".encode()


class SqliteReceipts:
    """``host`` gives this machine a file of its own in a network folder. ``clock`` returns Unix time."""

    def __init__(self, folder: Path, timeout_s: float, host: str = "", clock: Callable[[], float] = time.time) -> None:
        self._path = folder / file_name("receipts-v1", host)
        self._file = SqliteFile(self._path, _SCHEMA, timeout_s, keep_corrupt=False)  # too short-lived to recover
        self._clock = clock
        self._warn = RateLimitedLogger(log)

    async def put(self, receipts: Mapping[str, bytes]) -> None:
        now = self._clock()

        def write(database: sqlite3.Connection) -> None:
            database.execute("DELETE FROM receipts WHERE expires_at < ?", (now,))
            rows = [(*item, now + RESUME_WINDOW_S) for item in receipts.items()]
            database.executemany("REPLACE INTO receipts VALUES (?, ?, ?)", rows)

        await self._run(write)

    async def get(self, key: str) -> bytes:
        query = "SELECT value FROM receipts WHERE key = ? AND expires_at >= ?"
        row = await self._run(lambda database: database.execute(query, (key, self._clock())).fetchone())
        return row[0] if row and isinstance(row[0], bytes) else b""

    async def claim(self, key: str) -> bool | None:
        query, row = "INSERT OR IGNORE INTO receipts VALUES (?, NULL, ?)", (key, self._clock() + _CLAIM_RETENTION_S)
        return await self._run(lambda database: database.execute(query, row).rowcount == 1)

    async def close(self) -> None:
        await self._file.close()

    async def _run[T](self, work: Callable[[sqlite3.Connection], T]) -> T | None:
        try:
            return await self._file.run(work)
        except FILE_ERRORS as error:
            self._warn("cannot use %s, so resumes may be charged as new requests: %r", self._path, error)
            return None
