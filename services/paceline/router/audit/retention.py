"""Compresses and indexes closed log files, and deletes those beyond the retention limits."""

import errno
import fcntl
import logging
import os
import shutil
from compression import zstd
from contextlib import suppress
from pathlib import Path

from paceline.common.config.router import AuditConfig
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.types.errors import InvalidRequest
from paceline.router.audit.anchors import ANCHOR, anchor_folder, append_expired
from paceline.router.audit.chain import COMPRESSED, LOG, list_log_files, open_private
from paceline.router.audit.index import build_index, index_path

DAY_S = 86_400.0

_warn = RateLimitedLogger(logging.getLogger(__name__))


def clean_up(config: AuditConfig, now: float) -> None:
    """Delete files beyond the retention limits and compress the rest, skipping files that a router has open."""
    folder, kept_bytes = Path(config.folder), 0
    for name, path in reversed(list_log_files(folder).items()):
        try:
            with suppress(BlockingIOError, FileNotFoundError), path.open("r+b") as file:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                stat = path.stat()  # Fails if another router finished with the file before the lock was taken.
                if stat.st_mtime < now - config.retention_days * DAY_S:
                    _expire(config, name, now, "retention_days", stat.st_mtime)
                elif config.retention_bytes is not None and kept_bytes >= config.retention_bytes:
                    _expire(config, name, now, "retention_bytes", stat.st_mtime)
                elif stat.st_size:  # An empty file may be about to be locked by its writer.
                    kept_bytes += stat.st_size if path.name.endswith(COMPRESSED) else _compress(path, stat)
        except (OSError, InvalidRequest) as error:
            _warn("audit: failed to clean up %s: %s", path.name, error)


def _expire(config: AuditConfig, name: str, now: float, reason: str, last_write: float) -> None:
    """Record the deletion before making it, so that a crash in between does not look like a loss."""
    folder = Path(config.folder)
    anchors = anchor_folder(folder, config.anchors)
    paths = [folder / f"{name}{LOG}", folder / f"{name}{COMPRESSED}"]
    try:
        append_expired(anchors, name, now, reason, last_write)
    except OSError as error:
        if error.errno not in {errno.ENOSPC, errno.EDQUOT} or anchors.stat().st_dev != folder.stat().st_dev:
            raise
        for path in filter(Path.exists, paths):  # Only this can make room. Unlinking a locked file would free nothing.
            os.truncate(path, 0)
        append_expired(anchors, name, now, reason, last_write)
    for path in paths:
        path.unlink(missing_ok=True)
    for path in (index_path(paths[0]), anchors / f"{name}{ANCHOR}"):
        with suppress(OSError):  # Append-only storage keeps the anchor.
            path.unlink()


def _compress(path: Path, stat: os.stat_result) -> int:
    """Compress a log file and return its new size. On failure, such as a full disk, it stays uncompressed."""
    part = path.with_suffix(".part")
    try:
        with path.open("rb") as plain, open(part, "wb", opener=open_private) as packed:
            with zstd.open(packed, "wb", options={zstd.CompressionParameter.checksum_flag: 1}) as compressor:
                shutil.copyfileobj(plain, compressor)
            size = packed.tell()
            packed.flush()
            os.fsync(packed)
    except OSError as error:
        _warn("audit: failed to compress %s: %s", path.name, error)
        part.unlink(missing_ok=True)
        return stat.st_size
    os.utime(part, (stat.st_atime, stat.st_mtime))
    compressed = part.replace(path.with_suffix(COMPRESSED))
    path.unlink()
    build_index(compressed)
    return size
