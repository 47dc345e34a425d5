"""A bounded on-disk cache of packed weights and of the results of load-time checks.

An entry is one ``packed_file``. It is renamed into place when complete, and later starts map it. An entry that is
damaged, or that other code wrote, is rebuilt. No failure here stops a model from loading.
"""

import contextlib
import ctypes
import fcntl
import mmap
import os
import shutil
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, BinaryIO

import torch
import xxhash
from torch import Tensor

from paceline.engine.hardware import advise_huge_pages
from paceline.engine.kv_cache.capacity import format_bytes
from paceline.engine.loader.storage.packed_file import SUFFIX, encode_index, read_index

_ALIGNMENT = 64
_WRITE_BYTES = 2 << 20  # whole, aligned huge pages let the page cache keep the file in them
_MAX_ENTRIES = 1024
_MIN_FREE_BYTES = 2 << 30  # left on the disk
_MLOCK_ONFAULT = 1


class WeightCache:
    """The entry for one model in one format. Implements ``PackedCache``; ``close`` it after use.

    Args:
        key: identifies the weights and how they are packed.
        version: identifies the code. An entry of another version is replaced.
        expected_bytes: an estimate of the entry's size, for which older entries are evicted.
        max_bytes: the limit for the whole folder; 0 disables the cache.
    """

    def __init__(
        self, folder: Path, key: str, version: str, *, expected_bytes: int, max_bytes: int, log: Callable[[str], None]
    ) -> None:
        self.results: dict[str, Any] | None = None  # as given to ``commit``, if the entry exists
        self._path = folder / f"{key}{SUFFIX}"
        self._version = version
        self._max_bytes = max_bytes
        self._log = log
        self._data = torch.empty(0, dtype=torch.uint8)
        self._ranges: dict[str, list[int]] = {}
        self._writer: _Writer | None = None
        # Writing overlaps the packing of later matrices. Its queue has at most a reference to each of them.
        self._thread = ThreadPoolExecutor(1, "weight-cache")
        self._writes: list[Future[None]] = []
        if not max_bytes:
            return
        try:
            self._read()
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            log(f"rebuilding the cached weights in {self._path}: {error}")
        if self.results is None:
            self._attempt(lambda: self._begin(expected_bytes))

    def get(self, name: str) -> Tensor | None:
        if self.results is None or name not in self._ranges:
            return None
        start, end = self._ranges[name]
        return self._data[start:end]

    def put(self, name: str, data: Tensor) -> None:
        """``data`` must not change until ``commit``."""
        if self._writer is not None:
            self._writes.append(self._thread.submit(self._append, name, data.numpy().data))

    def _append(self, name: str, data: memoryview) -> None:
        if (writer := self._writer) is not None:
            self._ranges[name] = [writer.size, writer.size + len(data)]
            self._attempt(lambda: writer.append(data, bytes(-len(data) % _ALIGNMENT)))

    def wait_for_writes(self) -> None:
        for write in self._writes:
            write.result()

    def commit(self, results: dict[str, Any]) -> None:
        """Publish the entry, if this object has been writing it."""
        self.wait_for_writes()
        if (writer := self._writer) is None:
            return

        def finish() -> None:
            self._make_room(writer.size)
            fields = {"version": self._version, "checksum": writer.checksum.hexdigest(), "ranges": self._ranges}
            writer.append(encode_index({**fields, "results": results}))
            writer.publish(self._path)

        self._attempt(finish)
        self.close()

    def close(self) -> None:
        """Discard an unfinished entry. Tensors from ``get`` stay valid."""
        self._thread.shutdown(cancel_futures=True)
        self._discard()

    def _discard(self) -> None:
        if self._writer is not None:
            self._writer.close()
            self._writer = None

    def _attempt(self, write: Callable[[], None]) -> None:
        try:
            write()
        except OSError as error:
            self._discard()
            self._log(f"not caching the packed weights, so the next start will be as slow: {error}")

    def _read(self) -> None:
        with self._path.open("rb") as file:
            index, num_bytes = read_index(file)
            memory = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
        advise_huge_pages(memory)
        if index["version"] != self._version:
            raise ValueError("another version wrote them")
        data = torch.frombuffer(memory, dtype=torch.uint8)[:num_bytes]
        _keep_resident(data)
        if xxhash.xxh3_64_hexdigest(data.numpy().data) != index["checksum"]:
            raise ValueError("the file is damaged")
        self._data, self._ranges, self.results = data, index["ranges"], index["results"]
        with contextlib.suppress(OSError):  # a read-only cache still serves
            os.utime(self._path)

    def _begin(self, expected_bytes: int) -> None:
        folder = self._path.parent
        folder.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        folder.mkdir(mode=0o700, exist_ok=True)  # the weights may be private
        try:
            self._writer = _Writer(self._path.with_suffix(".partial"))
        except BlockingIOError:  # another process is writing the same entry
            return
        self._path.unlink(missing_ok=True)
        for path in folder.glob("*.partial"):  # before the free space is judged
            with contextlib.suppress(BlockingIOError):  # its writer is alive
                _Writer(path).close()
        free = shutil.disk_usage(folder).free
        if expected_bytes > free - _MIN_FREE_BYTES:
            raise OSError(f"they need {format_bytes(expected_bytes)}, and {folder} has {format_bytes(free)} free")
        self._make_room(expected_bytes)

    def _make_room(self, num_bytes: int) -> None:
        """Evict the least recently used entries. Processes that have mapped one can go on using it."""
        if num_bytes > self._max_bytes:
            raise OSError(f"their {format_bytes(num_bytes)} exceed engine.weight_cache_bytes")
        others = []
        for path in self._path.parent.glob(f"*{SUFFIX}"):
            with contextlib.suppress(FileNotFoundError):
                status = path.stat()
                others.append((status.st_mtime_ns, status.st_size, path))
        total = num_bytes
        for count, (_, size, path) in enumerate(sorted(others, reverse=True), 2):
            total += size
            if total > self._max_bytes or count > _MAX_ENTRIES:
                path.unlink(missing_ok=True)


class _Writer:
    """Appends to a file under a lock. Raises BlockingIOError if another writer has it."""

    def __init__(self, path: Path) -> None:
        self.size = 0
        self.checksum = xxhash.xxh3_64()
        self._path: Path | None = path
        self._pending = memoryview(bytearray(_WRITE_BYTES))
        self._file: BinaryIO = path.open("ab")
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not (path.exists() and os.path.samestat(path.stat(), os.fstat(self._file.fileno()))):
                raise BlockingIOError  # its previous writer has just published it
            self._file.truncate(0)
        except OSError:
            self._file.close()
            raise

    def append(self, *parts: bytes | memoryview) -> None:
        for part in parts:
            self.checksum.update(part)
            rest = memoryview(part)
            while rest:
                num_pending = self.size % _WRITE_BYTES
                piece, rest = rest[: _WRITE_BYTES - num_pending], rest[_WRITE_BYTES - num_pending :]
                self.size += len(piece)
                if len(piece) == _WRITE_BYTES:
                    self._file.write(piece)
                    continue
                self._pending[num_pending : num_pending + len(piece)] = piece
                if self.size % _WRITE_BYTES == 0:
                    self._file.write(self._pending)

    def publish(self, target: Path) -> None:
        """Rename the file. It is not synced, since the checksums reveal what a crash loses."""
        assert self._path is not None
        self._file.write(self._pending[: self.size % _WRITE_BYTES])
        self._file.flush()
        self._path.replace(target)
        self._path = None

    def close(self) -> None:
        with contextlib.suppress(OSError), self._file:
            if self._path is not None:
                self._path.unlink()


def _keep_resident(data: Tensor) -> None:
    """Lock the pages if the process may, so that an idle worker's weights are not evicted like other cached files."""
    lock = getattr(ctypes.CDLL(None), "mlock2", None)
    if lock is not None:
        lock(ctypes.c_void_p(data.data_ptr()), ctypes.c_size_t(len(data)), _MLOCK_ONFAULT)
