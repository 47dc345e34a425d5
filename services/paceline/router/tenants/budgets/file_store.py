"""Usage counters in an SQLite file, which the routers of one machine share.

The folder's other files are merged in: those of other hosts, and what can be read of corrupt ones that were set aside.
"""

import logging
import math
import shutil
import sqlite3
import tempfile
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.reloader import file_signature
from paceline.router.tenants.budgets.stores import RETENTION_S, Counters, is_counter
from paceline.router.tenants.host_files import CORRUPT_MARK, file_name, other_files
from paceline.router.tenants.sqlite_file import FILE_ERRORS, SqliteFile

log = logging.getLogger(__name__)

MERGE_INTERVAL_S = 10.0  # between searches for changes in the folder's other files
MAX_MERGES = 16  # files per exchange, which has a deadline
_STEM = "budgets-v1"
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
    """``host`` gives this machine a file of its own in a network folder."""

    name = "folder"

    def __init__(self, folder: Path, timeout_s: float, host: str = "") -> None:
        self.corrupt_files: list[str] = []  # set aside by any router
        self._path = folder / file_name(_STEM, host)
        self._file = SqliteFile(self._path, _CREATE, timeout_s, keep_corrupt=True, on_new_file=self._forget_merges)
        self._warn = RateLimitedLogger(log)
        # The rest is used only by the file's thread.
        self._merged: dict[Path, tuple[int, ...]] = {}  # signatures of the other files
        self._changed: list[Path] = []  # still to merge
        self._searched_at = -math.inf

    async def exchange(self, counters: Counters, now: float) -> Counters | None:
        try:
            return await self._file.run(partial(self._exchange, counters, now))
        except FILE_ERRORS as error:
            self._warn("cannot save budget usage in %s; see budget_state_folder: %r", self._path, error)
            return None

    async def close(self) -> None:
        await self._file.close()

    def _exchange(self, counters: Counters, now: float, database: sqlite3.Connection) -> Counters:
        if not self._changed and abs(now - self._searched_at) >= MERGE_INTERVAL_S:
            self._find_changed_files()
            self._searched_at = now
        self._merge_changed_files(database, {account.period for account in counters}, now)
        for account, values in counters.items():
            if values:
                database.executemany(_MERGE, [(*account, *item, now + RETENTION_S) for item in values.items()])
                database.execute(_EXPIRE, (account.tenant, now))
        held = {account: dict(database.execute(_SELECT, account)) for account in counters}
        if not all(is_counter(*item) for values in held.values() for item in values.items()):
            raise ValueError("a row is not a counter")
        return held

    def _find_changed_files(self) -> None:
        paths = other_files(self._path)
        self.corrupt_files = sorted(str(path) for path in paths if CORRUPT_MARK in path.name)
        self._merged = {path: self._merged[path] for path in paths if path in self._merged}
        self._changed = [path for path in paths if _signature(path) != self._merged.get(path)]

    def _merge_changed_files(self, database: sqlite3.Connection, periods: Collection[str], now: float) -> None:
        """The newest go first, since they hold what their hosts have merged from the older ones."""
        for path in self._changed[:MAX_MERGES]:
            signature = _signature(path)
            try:
                rows = [(*row, now + RETENTION_S) for row in _readable_rows(path, periods)]
            except OSError as error:
                self._warn("cannot read the budget usage in %s: %r", path, error)
                continue
            with database:
                database.executemany(_MERGE, rows)
            self._merged[path] = signature
        del self._changed[:MAX_MERGES]

    def _forget_merges(self) -> None:
        self._merged = {}
        self._changed = []
        self._searched_at = -math.inf


def _signature(path: Path) -> tuple[int, ...]:
    return file_signature(str(path)) + file_signature(f"{path}-wal")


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
