"""Keeps answers and draft predictions between runs, so that an interrupted or repeated run does not redo them.

Entries are keyed by a hash of everything that determines them. They are only a cache: an unusable file is replaced.
"""

import hashlib
import json
import sqlite3
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

RETENTION_S = 7 * 86_400.0
_VERSION = 1  # part of every key; raise it when the meaning of an entry changes
_BUSY_TIMEOUT_S = 30.0
_SCHEMA = "CREATE TABLE IF NOT EXISTS entries (key BLOB PRIMARY KEY, value TEXT NOT NULL, stored_at REAL NOT NULL)"


class ResultStore:
    def __init__(self, connection: sqlite3.Connection, warn: Callable[[str], None], now: float) -> None:
        self._connection = connection
        self._warn = warn
        self._now = now
        self._failed = False

    def get(self, *inputs: object) -> Any:
        """Return the JSON value that was stored for these inputs, or None."""
        with suppress(sqlite3.Error, ValueError):
            for (value,) in self._connection.execute("SELECT value FROM entries WHERE key = ?", (_key(inputs),)):
                return json.loads(value)
        return None

    def put(self, value: object, *inputs: object) -> None:
        try:
            self._connection.execute(
                "REPLACE INTO entries VALUES (?, ?, ?)", (_key(inputs), json.dumps(value), self._now)
            )
        except sqlite3.Error as error:
            if not self._failed:
                self._warn(f"progress is not being saved: {error}")
            self._failed = True


@contextmanager
def open_store(path: Path | None, warn: Callable[[str], None], now: float | None = None) -> Iterator[ResultStore]:
    """Open a store and drop its expired entries. Without a path, or a writable one, nothing outlives the block."""
    now = time.time() if now is None else now
    try:
        connection = _open_file(path, now) if path else _connect(":memory:", now)
    except (OSError, sqlite3.Error) as error:
        warn(f"progress is not being saved: {path}: {error}")
        connection = _connect(":memory:", now)
    with closing(connection):
        yield ResultStore(connection, warn, now)


def _open_file(path: Path, now: float) -> sqlite3.Connection:
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    path.touch(mode=0o600)  # answers are users' text
    try:
        return _connect(str(path), now)
    except sqlite3.DatabaseError as error:
        if error.sqlite_errorcode not in {sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_CORRUPT}:
            raise
    path.write_bytes(b"")
    return _connect(str(path), now)


def _connect(name: str, now: float) -> sqlite3.Connection:
    connection = sqlite3.connect(name, timeout=_BUSY_TIMEOUT_S, isolation_level=None)
    try:
        connection.execute("PRAGMA secure_delete = ON")
        connection.execute(_SCHEMA)
        connection.execute("DELETE FROM entries WHERE stored_at < ?", (now - RETENTION_S,))
    except sqlite3.Error:
        connection.close()
        raise
    return connection


def _key(inputs: tuple[object, ...]) -> bytes:
    return hashlib.sha256(repr((_VERSION, *inputs)).encode()).digest()
