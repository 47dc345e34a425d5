"""The target cache writer. A cache can have many writers, each with its own shards and journal."""

import fcntl
import os
import zlib
from collections.abc import Sequence
from pathlib import Path
from typing import IO, Any, Self

import numpy as np
from numpy.typing import NDArray

from paceline.cache.targets import journal
from paceline.cache.targets.folder import claim_shard, prepare_folders
from paceline.cache.targets.integrity import is_intact
from paceline.cache.targets.layout import PARTS, Sample, shard_name
from paceline.cache.targets.manifest import CacheSpec
from paceline.common.files.atomic import write_atomically
from paceline.common.types.errors import Described, InvalidRequest, Unavailable

SHARD_BYTES = 64 << 30
_PART_DTYPES = (np.int32, np.uint8, np.uint8, np.uint16, np.uint16)


class TargetCacheWriter:
    """Appends samples to a cache. After a kill at any point it resumes, losing only the sample in progress.

    Call ``seal``, any number of times, to make the samples readable. The caller chooses keys, which must be unique
    across writers. ``len`` and ``in`` cover this writer's samples only.

    Args:
        folder: The main folder, created if necessary.
        spec: Must be the same for all writers.
        writer: This writer's number, which is locked while it is open.
        roots: Folders that receive the shards round-robin. Defaults to the main folder.
        shard_bytes: A new shard is started when the next sample would exceed this size.

    Raises:
        InvalidRequest: The folder has unrelated contents or a different spec.
        Unavailable: The writer number is in use.
    """

    def __init__(
        self,
        folder: Path | str,
        spec: CacheSpec,
        *,
        writer: int = 0,
        roots: Sequence[Path | str] = (),
        shard_bytes: int = SHARD_BYTES,
    ) -> None:
        self._main = Path(folder)
        self._roots = [Path(root) for root in roots] or [self._main]
        prepare_folders(self._main, self._roots, spec)
        self._shape = spec.shape
        self._shard_bytes = shard_bytes
        self._lock = _lock_writer(self._main, writer)
        self._journal_path = self._main / f"writer-{writer:05d}.journal"
        self._shard: IO[bytes] | None = None
        self._shard_id = -1
        try:
            entries = self._recover()
        except BaseException:
            self._lock.close()
            raise
        self._keys = {int(key) for key in entries["checksums"]["key"][entries["index"]["seq_len"] > 0]}
        self._journal = self._journal_path.open("ab", buffering=0)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.close()

    def __contains__(self, key: int) -> bool:
        return key in self._keys

    def __len__(self) -> int:
        return len(self._keys)

    def write(self, sample: Sample) -> None:
        """Append a sample. Raises InvalidRequest for a duplicate key or a part that does not match the spec."""
        self._validate(sample)
        seq_len = len(sample.input_ids)
        shard = self._shard_with_room(seq_len * self._shape.token_bytes)
        start = shard.tell()
        journal_bytes = os.fstat(self._journal.fileno()).st_size
        try:
            crcs = [_append_part(shard, part) for part in sample.parts]
            offsets = self._shape.offsets(seq_len, start)
            _write_all(self._journal, journal.encode_entry(sample.key, self._shard_id, seq_len, offsets, crcs))
        except BaseException:  # roll back after a full disk or Ctrl-C, so that writing can continue
            os.ftruncate(self._journal.fileno(), journal_bytes)
            os.ftruncate(shard.fileno(), start)
            shard.seek(start)
            raise
        self._keys.add(sample.key)

    def sync(self) -> None:
        """Make the samples written so far durable against power failure."""
        if self._shard is not None:
            os.fsync(self._shard.fileno())
        os.fsync(self._journal.fileno())

    def close(self) -> None:
        """Sync and release the writer number. Idempotent."""
        if self._journal.closed:
            return
        try:
            self.sync()
        finally:
            if self._shard is not None:
                self._shard.close()
            self._journal.close()
            self._lock.close()

    def _validate(self, sample: Sample) -> None:
        seq_len = len(sample.input_ids)
        if seq_len < 1:
            raise InvalidRequest("input_ids", expected="at least one token", got=0)
        if sample.key < 0 or sample.key in self._keys:
            raise InvalidRequest("key", expected="an unused, non-negative key", got=sample.key)
        widths = ((), (), (), (self._shape.layers * self._shape.hidden_size,), (self._shape.hidden_size,))
        for name, part, dtype, width in zip(PARTS, sample.parts, _PART_DTYPES, widths, strict=True):
            if part.dtype != dtype or part.shape != (seq_len, *width):
                expected = f"{np.dtype(dtype).name} of shape {(seq_len, *width)}"
                raise InvalidRequest(name, expected=expected, got=Described(f"{part.dtype.name} of shape {part.shape}"))

    def _shard_with_room(self, num_bytes: int) -> IO[bytes]:
        if self._shard is not None and self._shard.tell() + num_bytes > max(self._shard_bytes, num_bytes):
            self.sync()
            self._shard.close()
            self._shard = None
        if self._shard is None:
            shard_id = claim_shard(self._main, self._roots)
            _write_all(self._journal, journal.encode_claim(shard_id))
            return self._open_shard(shard_id)
        return self._shard

    def _open_shard(self, shard_id: int) -> IO[bytes]:
        self._shard_id = shard_id
        self._shard = (self._main / shard_name(shard_id)).open("r+b", buffering=0)
        self._shard.seek(0, os.SEEK_END)
        return self._shard

    def _recover(self) -> NDArray[Any]:
        """Repair the journal and the last shard of an earlier run, and return the surviving entries.

        Earlier shards were synced, so they are left to ``verify``. The last shard's contents are checksummed, because
        a power failure can keep a sample's entry but lose some of its pages.
        """
        entries = journal.load(self._journal_path)
        if not len(entries):
            self._repair_journal(entries)
            return entries
        shard_id = int(entries[-1]["index"]["shard_id"])
        path = self._main / shard_name(shard_id)
        if not path.exists():
            raise Unavailable(
                f"{path} is missing, but {self._journal_path.stem} was writing to it; is its disk mounted?"
            )
        in_shard = (entries["index"]["shard_id"] == shard_id) & (entries["index"]["seq_len"] > 0)
        intact = [is_intact(path, self._shape, entry["index"], entry["checksums"]) for entry in entries[in_shard]]
        recovered = entries[in_shard][intact]
        entries = np.concatenate([entries[~in_shard], recovered])
        self._repair_journal(entries)
        os.truncate(path, max((self._shape.end_offset(entry["index"]) for entry in recovered), default=0))
        self._open_shard(shard_id)
        return entries

    def _repair_journal(self, entries: NDArray[Any]) -> None:
        if self._journal_path.exists() and entries.nbytes != self._journal_path.stat().st_size:
            write_atomically(self._journal_path, entries.tobytes())


def _append_part(shard: IO[bytes], part: Any) -> int:
    """Write an array and return its CRC-32."""
    content = np.ascontiguousarray(part).astype(part.dtype.newbyteorder("<"), copy=False).data.cast("B")
    _write_all(shard, content)
    return zlib.crc32(content)


def _write_all(file: IO[bytes], content: bytes | memoryview) -> None:
    """Retry short writes: one system call writes at most 2 GiB, and less on a nearly full disk."""
    remaining = memoryview(content)
    while remaining:
        remaining = remaining[file.write(remaining) :]


def _lock_writer(folder: Path, writer: int) -> IO[bytes]:
    lock = (folder / f"writer-{writer:05d}.lock").open("ab")
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        lock.close()
        raise Unavailable(f"writer {writer} of {folder} is in use by another process") from error
    return lock
