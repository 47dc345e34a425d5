"""Paceline's cache folder. Its entries are built once, under a lock, and are moved into place atomically."""

import contextlib
import fcntl
import glob
import hashlib
import json
import os
import re
import shutil
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from paceline.common.files.paths import expand_path
from paceline.common.types.errors import PacelineError, Unavailable

_LOCK_TIMEOUT_S = 1800.0
_MIN_FREE_BYTES = 1 << 24  # a disk with less counts as full


def cache_root() -> Path:
    """Return $PACELINE_HOME, or else ``paceline`` in the user's cache folder."""
    home = os.environ.get("PACELINE_HOME")
    if home:
        return expand_path(home)
    return expand_path(os.environ.get("XDG_CACHE_HOME") or "~/.cache") / "paceline"


def cache_entry(*parts: str) -> Path:
    """Return a path in the cache folder, or in the read-only $PACELINE_PREPARED_HOME if it exists only there."""
    own, prepared = cache_root().joinpath(*parts), os.environ.get("PACELINE_PREPARED_HOME")
    if prepared and not os.path.exists(own) and os.path.exists(entry := expand_path(prepared).joinpath(*parts)):
        return entry
    return own


def write_cache_file(path: Path, content: bytes) -> None:
    """Write a file atomically. Errors are ignored, since a missing cache entry only costs time."""
    staged = path.with_name(f".{path.name}.{os.getpid()}")
    with contextlib.suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            staged.write_bytes(content)
            staged.replace(path)
        finally:
            staged.unlink(missing_ok=True)


def _make_parents(path: Path) -> None:
    for folder in reversed(path.parents):
        folder.mkdir(mode=0o755, exist_ok=True)  # never writable by others, because code is loaded from here


def _free(folder: Path) -> int:
    return shutil.disk_usage(folder).free


def ensure_built(
    target: Path,
    build: Callable[[Path], Path],
    progress: Callable[[str], None],
    free_bytes: Callable[[Path], int] = _free,
) -> Path:
    """Return the folder ``target``, building it first if it is missing.

    ``build`` receives a staging folder and returns the finished folder inside it. Raises Unavailable if the target is
    not writable or the disk is full.
    """
    if target.is_dir():
        return target
    try:
        _make_parents(target)
        target.with_name(f".{target.name}.lock").touch()
    except OSError as error:
        raise Unavailable(f"{error}; set PACELINE_HOME to a writable folder") from error
    with _lock(target.with_name(f".{target.name}.lock"), progress):
        if target.is_dir():  # another process was faster
            return target
        for abandoned in target.parent.glob(f".{glob.escape(target.name)}.*/"):  # by a process that was killed
            shutil.rmtree(abandoned, ignore_errors=True)
        with tempfile.TemporaryDirectory(prefix=f".{target.name}.", dir=target.parent) as staging:
            try:
                build(Path(staging)).replace(target)
            except (PacelineError, OSError) as error:  # a full disk surfaces as many different errors
                if free_bytes(target.parent) >= _MIN_FREE_BYTES:
                    raise
                hint = "free some space, or set PACELINE_HOME to a folder on another disk"
                raise Unavailable(f"{target.parent}: the disk is full; {hint}") from error
    return target


@contextlib.contextmanager
def _lock(path: Path, progress: Callable[[str], None]) -> Iterator[None]:
    """Hold a file lock, which is released even if the process is killed. Raises Unavailable on timeout."""
    # Not with filelock, because the kernels are compiled before any package is installed.
    deadline = time.monotonic() + _LOCK_TIMEOUT_S
    with path.open("w") as file:
        reported = False
        while True:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if time.monotonic() > deadline:
                    raise Unavailable(f"{path}: another process has held this lock for too long") from None
                if not reported:
                    progress("waiting for another process that prepares the same model")
                reported = True
                time.sleep(0.2)
        yield


def cached_digest(files: Sequence[Path], context: str, compute: Callable[[], str]) -> str:
    """Return the SHA-256 that ``compute`` gives, which is cached until the files or ``context`` change."""
    cached = cache_entry("fingerprints", state_key(files, context))
    if digest := _read_digest(cached):
        return digest
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError, Unavailable):  # the lock only keeps processes from repeating the work
            _make_parents(cached)
            lock = cached.with_name(f".{cached.name}.lock")
            stack.enter_context(_lock(lock, lambda line: None))
            stack.callback(lock.unlink, missing_ok=True)
        digest = _read_digest(cached) or compute()
        write_cache_file(cached, digest.encode())
    return digest


def _read_digest(path: Path) -> str | None:
    with contextlib.suppress(OSError, ValueError):
        if re.fullmatch(r"[0-9a-f]{64}", digest := path.read_text()):
            return digest
    return None


def state_key(files: Sequence[Path], context: str) -> str:
    return hashlib.sha256(json.dumps([[_file_state(path) for path in files], context]).encode()).hexdigest()


def _file_state(path: Path) -> tuple[str, int, int, int]:
    """Includes the ctime, because an unpacked or copied file can have any mtime."""
    status = path.stat()
    return str(path.resolve()), status.st_size, status.st_mtime_ns, status.st_ctime_ns
