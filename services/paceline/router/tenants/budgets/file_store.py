"""Usage counters in an SQLite file, which the routers of one machine share.

The folder's other files are merged in: those of other hosts, and what can be read of corrupt ones that were set aside.
"""

from __future__ import annotations

import fcntl
import logging
import math
import shutil
import sqlite3
import tempfile
import time
from collections.abc import Collection, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from urllib.parse import quote

from paceline.router.tenants.budgets.stores import RETENTION_S, Counters, is_counter
from paceline.runtime.bounded_thread import BoundedThread
from paceline.runtime.certificates import file_signature
from paceline.runtime.rate_limited_log import RateLimitedLogger

log = logging.getLogger(__name__)

MERGE_INTERVAL_S = 10.0  # between searches for changes in the folder's other files
_LOCK_RETRY_S = 0.01
_STEM = "budgets-v1"
_CORRUPT = ".corrupt-"
# The statements are fixed, so the generic code means a damaged header or schema.
_CORRUPTION_CODES = {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR}
_ERRORS = (OSError, ValueError, sqlite3.Error)
_CREATE = (
    "CREATE TABLE IF NOT EXISTS counters (tenant TEXT, period TEXT, name TEXT, value INTEGER, expires_at REAL, "
    "PRIMARY KEY (tenant, period, name))"
)
_MERGE = (
    "INSERT INTO counters VALUES (?, ?, ?, ?, ?) "
    "ON CONFLICT (tenant, period, name) DO UPDATE SET value = excluded.value WHERE excluded.value > value"
)
_EXPIRE = "DELETE FROM counters WHERE tenant = ? AND expires_at < ?"
_SELECT = "SELECT name, value FROM counters WHERE tenant = ? AND period = ?"
_SELECT_PERIOD = "SELECT tenant, name, value FROM counters NOT INDEXED WHERE period = ?"


class SqliteCounters:
    """``host`` gives this machine a file of its own, because SQLite's write-ahead log does not work over a network."""

    name = "folder"

    def __init__(self, folder: Path, timeout_s: float, host: str = "") -> None:
        self.corrupt_files: list[str] = []  # set aside by any router
        self._path = folder / (f"{_STEM}.{quote(host, safe='')}.sqlite" if host else f"{_STEM}.sqlite")
        self._wal = Path(f"{self._path}-wal")
        self._timeout_s = timeout_s
        self._thread = BoundedThread("budgets")
        self._warn = RateLimitedLogger(log)
        # The rest is used only by the thread.
        self._database: sqlite3.Connection | None = None
        self._signature: tuple[int, ...] = ()  # of the file when it was opened; starts with its inode
        self._merged: dict[Path, tuple[int, ...]] = {}  # signatures of the other files
        self._merged_at = -math.inf
        self._just_replaced = False  # if a new file fails too, replacing it again would only fill the disk

    async def exchange(self, counters: Counters, now: float) -> Counters | None:
        try:
            return await self._thread.run(partial(self._exchange_or_replace, counters, now), self._timeout_s)
        except _ERRORS as error:
            self._warn("cannot save budget usage in %s; see budget_state_folder: %r", self._path, error)
            return None

    async def close(self) -> None:
        if self._database is not None:
            with suppress(TimeoutError):
                await self._thread.run(self._disconnect, self._timeout_s)
        self._thread.close()

    def _exchange_or_replace(self, counters: Counters, now: float) -> Counters:
        try:
            return self._exchange(counters, now)
        except (ValueError, sqlite3.Error) as error:
            try:
                code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)  # an invalid value has no code
                if self._just_replaced or code & 0xFF not in _CORRUPTION_CODES:
                    raise
                with self._locked():
                    if file_signature(str(self._path))[:1] == self._signature[:1]:  # else another router was first
                        self._set_aside(str(error))
            finally:
                self._disconnect()
        self._just_replaced = True
        return self._exchange(counters, now)

    def _exchange(self, counters: Counters, now: float) -> Counters:
        database = self._connect()
        if abs(now - self._merged_at) >= MERGE_INTERVAL_S:
            self._merge_other_files(database, {account.period for account in counters}, now)
        with database:
            for account, values in counters.items():
                if values:
                    database.executemany(_MERGE, [(*account, *item, now + RETENTION_S) for item in values.items()])
                    database.execute(_EXPIRE, (account.tenant, now))
            held = {account: dict(database.execute(_SELECT, account)) for account in counters}
        if not all(is_counter(*item) for values in held.values() for item in values.items()):
            raise ValueError("a row is not a counter")
        self._just_replaced = False
        return held

    def _merge_other_files(self, database: sqlite3.Connection, periods: Collection[str], now: float) -> None:
        paths = sorted(set(self._path.parent.glob(f"{_STEM}*.sqlite")) - {self._path})
        self.corrupt_files = [str(path) for path in paths if _CORRUPT in path.name]
        for path in paths:
            signature = file_signature(str(path)) + file_signature(f"{path}-wal")
            if signature != self._merged.get(path):
                try:
                    rows = [(*row, now + RETENTION_S) for row in _readable_rows(path, periods)]
                except OSError as error:
                    self._warn("cannot read the budget usage in %s: %r", path, error)
                    continue
                with database:
                    database.executemany(_MERGE, rows)
                self._merged[path] = signature
        self._merged_at = now

    def _connect(self) -> sqlite3.Connection:
        """Reopen a file that changed, since cached pages would hide damage. Normally only checkpoints change it."""
        if self._database is not None and file_signature(str(self._path)) == self._signature and self._wal.exists():
            return self._database
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with self._locked():
            if self._wal.exists() and not (self._path.exists() and self._path.stat().st_size):
                self._set_aside("only its write-ahead log is left")
            elif not self._wal.exists() and Path(f"{self._path}-shm").exists():
                self._set_aside("its write-ahead log was deleted")
            self._disconnect()
            database = self._database = sqlite3.connect(self._path, self._timeout_s)
            previous, self._signature = self._signature, file_signature(str(self._path))
            if previous[:1] != self._signature[:1]:
                self._merged, self._merged_at = {}, -math.inf
            database.execute("PRAGMA journal_mode = WAL")
            database.execute("PRAGMA synchronous = NORMAL")  # with WAL, a commit needs no fsync to be safe
            database.execute(_CREATE)
            self._signature = file_signature(str(self._path))
        return database

    def _set_aside(self, reason: str) -> None:
        """Needs the lock. Open connections follow the renamed files, so they cannot harm the new ones."""
        kept = self._path.with_suffix(f"{_CORRUPT}{time.time_ns()}.sqlite")
        for suffix in ("-shm", "-wal", ""):
            with suppress(FileNotFoundError):
                Path(f"{self._path}{suffix}").rename(f"{kept}{suffix}")
        log.error("the budget file is corrupt (%s); moved it to %s and started a new one", reason, kept)

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep other routers from opening or replacing the file."""
        with self._path.with_suffix(".lock").open("ab") as file:
            for _ in range(math.ceil(self._timeout_s / _LOCK_RETRY_S)):
                with suppress(BlockingIOError):
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                time.sleep(_LOCK_RETRY_S)
            else:
                raise TimeoutError(f"another router holds {file.name}")
            yield

    def _disconnect(self) -> None:
        if self._database is not None:
            self._database.close()
            self._database = None


def _readable_rows(path: Path, periods: Collection[str]) -> Iterator[tuple[str, str, str, int]]:
    """Yield a file's counters up to any damage. Reads a copy, because another machine may have the file open."""
    with tempfile.TemporaryDirectory(prefix="paceline-") as folder:
        for suffix in ("", "-wal"):
            with suppress(FileNotFoundError):
                shutil.copyfile(f"{path}{suffix}", f"{folder}/copy{suffix}")
        with closing(sqlite3.connect(f"{folder}/copy")) as database:
            for period in periods:
                with suppress(ValueError, sqlite3.Error):
                    database.execute("PRAGMA writable_schema = ON")  # lets SQLite read a truncated file
                    for tenant, name, value in database.execute(_SELECT_PERIOD, (period,)):
                        if is_counter(name, value):
                            yield tenant, period, name, value
