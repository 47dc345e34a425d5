"""Writes captured sessions to numbered target caches in one folder, deleting the oldest when it is full."""

import contextlib
import fcntl
import logging
import queue
import re
import shutil
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from paceline.cache.targets import CacheSpec, Sample, TargetCacheWriter, seal
from paceline.cache.targets.layout import MANIFEST_FILE
from paceline.common.files.atomic import PRIVATE_FOLDER
from paceline.common.files.output_kinds import CACHE_MARKER
from paceline.common.types.errors import PacelineError

log = logging.getLogger(__name__)

MAX_CACHES = 8  # target caches in a full folder
CLOSE_WAIT_S = 30.0
CLAIM_TIMEOUT_S = 60.0  # the longest time between creating a cache's folder and locking it


class CacheRotation:
    """Rotates the target caches of a folder to keep their total size within ``retention_bytes``. Not thread-safe.

    Several verifiers may share the folder, because each writes to its own caches.
    """

    def __init__(self, folder: Path, spec: CacheSpec, *, retention_bytes: int) -> None:
        self._folder = folder
        self._spec = spec
        self._retention_bytes = retention_bytes
        self._max_cache_bytes = max(1, retention_bytes // MAX_CACHES)
        self._writer: TargetCacheWriter | None = None
        self._path = folder
        self._cache_bytes = self._num_samples = 0
        folder.mkdir(PRIVATE_FOLDER, parents=True, exist_ok=True)
        for path in self._caches():  # seal those that a killed process left open
            if not (path / MANIFEST_FILE).exists() and not _in_use(path):
                _seal(path)

    def write(self, sample: Sample) -> int:
        """Write a sample and return its size in bytes."""
        num_bytes = sum(part.nbytes for part in sample.parts)
        if self._writer is not None and self._cache_bytes + num_bytes > self._max_cache_bytes:
            self.close()
        if self._writer is None:
            self._prune()
            self._path = self._claim()
            self._writer = TargetCacheWriter(self._path, self._spec)
            self._cache_bytes = self._num_samples = 0
        self._writer.write(replace(sample, key=self._num_samples))
        self._num_samples += 1
        self._cache_bytes += num_bytes
        return num_bytes

    def close(self) -> None:
        """Seal the current cache, which makes it readable."""
        if self._writer is not None:
            writer, self._writer = self._writer, None
            writer.close()
            _seal(self._path)

    def _claim(self) -> Path:
        number = max((int(path.name) for path in self._caches()), default=-1) + 1
        while True:
            path = self._folder / f"{number:06d}"
            with contextlib.suppress(FileExistsError):
                path.mkdir(PRIVATE_FOLDER)
                return path
            number += 1

    def _prune(self) -> None:
        """Delete the oldest unused caches until another one fits."""
        sizes = {path: sum(file.stat().st_size for file in path.iterdir()) for path in self._caches()}
        for path in sorted(sizes):
            if sum(sizes.values()) + self._max_cache_bytes <= self._retention_bytes:
                return
            if not _in_use(path):
                log.info("capture: deleting the oldest cache, %s", path)
                shutil.rmtree(path)
                del sizes[path]

    def _caches(self) -> Iterator[Path]:
        """Any other folder is the user's, even if its name is a number."""
        numbered = (path for path in sorted(self._folder.iterdir()) if re.fullmatch(r"[0-9]{6,}", path.name))
        return (path for path in numbered if not path.is_symlink() and (path / CACHE_MARKER).is_file())


@dataclass(slots=True)
class WriteCounts:
    """Totals of a ``CaptureStore``. Only its writer thread updates them."""

    num_samples: int = 0
    num_tokens: int = 0
    num_bytes: int = 0
    num_failed: int = 0  # samples lost to write errors


class CaptureStore:
    """Writes samples in a background thread, with at most ``queue_bytes`` of them queued."""

    def __init__(self, rotation: CacheRotation, *, queue_bytes: int) -> None:
        self._rotation = rotation
        self._queue_bytes = queue_bytes
        self.waiting_bytes = 0
        self._lock = threading.Lock()
        self._queue: queue.SimpleQueue[tuple[int, Callable[[], Sample]] | None] = queue.SimpleQueue()
        self.written = WriteCounts()
        self._thread = threading.Thread(target=self._run, name="capture", daemon=True)
        self._thread.start()

    def put(self, num_bytes: int, make_sample: Callable[[], Sample]) -> bool:
        """Queue a sample to be built and written. Return False if the queue is full."""
        with self._lock:
            if self.waiting_bytes + num_bytes > self._queue_bytes:
                return False
            self.waiting_bytes += num_bytes
        self._queue.put((num_bytes, make_sample))
        return True

    def close(self) -> None:
        """Write the queued samples and seal the cache, waiting at most CLOSE_WAIT_S."""
        self._queue.put(None)
        self._thread.join(CLOSE_WAIT_S)

    def _run(self) -> None:
        while (entry := self._queue.get()) is not None:
            num_bytes, make_sample = entry
            try:
                self._write(make_sample())
            except Exception:  # capture errors must not affect serving
                self.written.num_failed += 1
                log.exception("capture: failed to write a sample (%d lost so far)", self.written.num_failed)
            with self._lock:
                self.waiting_bytes -= num_bytes
        try:
            self._rotation.close()
        except Exception:
            log.exception("capture: failed to seal the last cache; the next start will retry")

    def _write(self, sample: Sample) -> None:
        num_bytes = self._rotation.write(sample)
        self.written.num_samples += 1
        self.written.num_tokens += len(sample.input_ids)
        self.written.num_bytes += num_bytes


def _in_use(path: Path) -> bool:
    """Return whether any process is writing to a cache."""
    try:
        with (path / "writer-00000.lock").open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except FileNotFoundError:
        return time.time() - path.stat().st_mtime < CLAIM_TIMEOUT_S  # its writer may be about to lock it
    except OSError:
        return True
    return False


def _seal(path: Path) -> None:
    try:
        sealed = seal(path)
    except PacelineError as error:
        log.info("capture: %s has no usable samples: %s", path, error)
    else:
        log.info("capture: sealed %s with %d samples (%d tokens)", path, sealed.samples, sealed.tokens)
