"""An SQLite file that the routers of one machine share, and that the first of them to find it corrupt replaces."""

import logging
import sqlite3
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import filelock

from paceline.common.runtime.reloader import file_signature
from paceline.common.runtime.threads.bounded_thread import BoundedThread
from paceline.router.tenants.host_files import CORRUPT_MARK, PART_SUFFIXES, delete_abandoned

log = logging.getLogger(__name__)


FILE_ERRORS = (OSError, ValueError, sqlite3.Error)
# The statements are fixed, so all but the first two mean a damaged header or another program's schema.
_CORRUPTION_CODES = {
    sqlite3.SQLITE_CORRUPT,
    sqlite3.SQLITE_NOTADB,
    sqlite3.SQLITE_ERROR,
    sqlite3.SQLITE_MISMATCH,
    sqlite3.SQLITE_CONSTRAINT,
}


class SqliteFile:
    """Opened on first use, in a thread of its own. The files that other hosts have abandoned are deleted then.

    Args:
        schema: a script that creates whatever is missing.
        keep_corrupt: rename a corrupt file instead of deleting it.
        on_new_file: called in the thread when it opens a different file than before.
    """

    def __init__(
        self,
        path: Path,
        schema: str,
        timeout_s: float,
        *,
        keep_corrupt: bool,
        on_new_file: Callable[[], None] = lambda: None,
    ) -> None:
        self._path = path
        self._wal = Path(f"{path}-wal")
        self._schema = schema
        self._timeout_s = timeout_s
        self._keep_corrupt = keep_corrupt
        self._on_new_file = on_new_file
        self._thread = BoundedThread(path.stem)
        self._closed = False
        # The rest is used only by the thread.
        self._database: sqlite3.Connection | None = None
        self._signature: tuple[int, ...] = ()  # of the file when it was opened; starts with its inode
        self._just_replaced = False  # if a new file fails too, replacing it again would only fill the disk

    async def run[T](self, work: Callable[[sqlite3.Connection], T]) -> T | None:
        """Run ``work`` in a transaction, or return None after ``close``. Raises one of FILE_ERRORS.

        If the file is corrupt, which ``work`` can report with ValueError, it runs again on a new one.
        """
        if self._closed:
            return None
        return await self._thread.run(partial(self._transact_or_replace, work), self._timeout_s)

    async def close(self) -> None:
        was_closed, self._closed = self._closed, True
        if self._database is not None and not was_closed:
            with suppress(TimeoutError):
                await self._thread.run(self._disconnect, self._timeout_s)
        self._thread.close()

    def _transact_or_replace[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        try:
            return self._transact(work)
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
        return self._transact(work)

    def _transact[T](self, work: Callable[[sqlite3.Connection], T]) -> T:
        with self._connect() as database:
            result = work(database)
        self._just_replaced = False
        return result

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
            previous = self._signature
            # Compared before disconnecting, because a new file can then get a deleted one's inode.
            if file_signature(str(self._path))[:1] != previous[:1]:
                self._on_new_file()
            self._disconnect()
            database = self._database = sqlite3.connect(self._path, timeout=self._timeout_s)
            self._signature = file_signature(str(self._path))
            database.execute("PRAGMA journal_mode = WAL")
            database.execute("PRAGMA synchronous = NORMAL")  # with WAL, a commit needs no fsync to be safe
            database.executescript(self._schema)
            self._signature = file_signature(str(self._path))
        if not previous:
            delete_abandoned(self._path)
        return database

    def _set_aside(self, reason: str) -> None:
        """Needs the lock. Open connections stay with the old files, so they cannot harm the new ones."""
        kept = self._path.with_suffix(f"{CORRUPT_MARK}{time.time_ns()}.sqlite")
        for suffix in PART_SUFFIXES:
            part = Path(f"{self._path}{suffix}")
            with suppress(FileNotFoundError):
                if self._keep_corrupt:
                    part.rename(f"{kept}{suffix}")
                else:
                    part.unlink()
        action = f"moved it to {kept.name}" if self._keep_corrupt else "deleted it"
        log.error("%s is corrupt (%s); %s and started a new one", self._path, reason, action)

    def _locked(self) -> filelock.BaseFileLock:
        """Keep other routers from opening or replacing the file. Entering the lock may raise TimeoutError."""
        return filelock.FileLock(self._path.with_suffix(".lock"), self._timeout_s)

    def _disconnect(self) -> None:
        if self._database is not None:
            self._database.close()
            self._database = None
