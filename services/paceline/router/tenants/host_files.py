"""Names the SQLite files of the hosts that share a folder, and deletes those of hosts that are long gone.

SQLite's write-ahead log does not work over a network, so there each host has a file. Every new pod is a new host.
"""

import logging
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

log = logging.getLogger(__name__)

CORRUPT_MARK = ".corrupt-"  # in the name of a file that was set aside
PART_SUFFIXES = ("-shm", "-wal", "")  # the database goes last, because its log alone would look like damage
ABANDONED_AFTER_S = 35 * 86_400  # longer than a budget's period or a receipt lasts
MAX_DELETIONS = 32  # a request may be waiting, and each new host adds only one file


def file_name(stem: str, host: str) -> str:
    """The stem has no dot. Without a host, all routers share the file."""
    return f"{stem}.{quote(host, safe='')}.sqlite" if host else f"{stem}.sqlite"


def other_files(own: Path) -> list[Path]:
    """Return the folder's other files of the same stem, the most recently written first."""
    stem = own.name.partition(".")[0]
    return sorted(set(own.parent.glob(f"{stem}*.sqlite")) - {own}, key=_written_at, reverse=True)


def delete_abandoned(own: Path) -> None:
    """Corrupt files stay for the operator, and so do copies, which no router has made a lock file for.

    Ages are relative to the host's own file, so that the file server's clock decides and not that of one host.
    """
    cutoff = _written_at(own) - ABANDONED_AFTER_S
    intact = [path for path in other_files(own) if CORRUPT_MARK not in path.name and path.with_suffix(".lock").exists()]
    for path in intact[-MAX_DELETIONS:]:
        if 0 < _written_at(path) < cutoff:
            try:
                path.with_suffix(".lock").unlink(missing_ok=True)
                for suffix in PART_SUFFIXES:
                    Path(f"{path}{suffix}").unlink(missing_ok=True)
            except OSError as error:
                log.warning("cannot delete the expired file %s: %r", path, error)


def _written_at(path: Path) -> float:
    """Return the Unix time of the last change to the database or its log, or 0 if it is unknown."""
    try:
        written_at = path.stat().st_mtime
        with suppress(FileNotFoundError):
            written_at = max(written_at, Path(f"{path}-wal").stat().st_mtime)
    except OSError:
        return 0.0
    return written_at
