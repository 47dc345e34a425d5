"""The target cache reader. It opens any cache in version 2 of DeepSpec's format."""

import mmap
from collections.abc import Iterator
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
from cachetools import LRUCache
from numpy.typing import NDArray

from paceline.cache.targets.integrity import CorruptSample, Fault, check_bounds, check_content
from paceline.cache.targets.layout import (
    CHECKSUM_FILE,
    CHECKSUM_RECORD,
    INDEX_FILE,
    INDEX_RECORD,
    PARTS,
    Record,
    Sample,
)
from paceline.cache.targets.manifest import Manifest
from paceline.common.types.errors import Described, InvalidRequest

MAX_MAPPED_SHARDS = 64


class TargetCache:
    """A picklable, memory-mapped sequence of samples. Create one with ``open``."""

    def __init__(self, folders: tuple[Path, ...], *, check: bool) -> None:
        self._folders = folders
        self._check = check
        self.manifest = Manifest.load(folders[0])
        num_samples = self.manifest.num_samples
        self._index = _read_records(folders[0] / INDEX_FILE, INDEX_RECORD, num_samples)
        path = folders[0] / CHECKSUM_FILE
        self._checksums = _read_records(path, CHECKSUM_RECORD, num_samples) if path.exists() else None
        self._verified = np.zeros(num_samples, np.bool_)
        self._mapped_shards: LRUCache[int, mmap.mmap] = LRUCache(MAX_MAPPED_SHARDS)  # array views outlive eviction

    @classmethod
    def open(cls, *folders: Path | str, check: bool = True) -> TargetCache:
        """Open a cache. Raises InvalidRequest if the folder is not a cache, or its manifest and index disagree.

        Args:
            folders: The folder with the manifest, then any others to search for shards.
            check: Verify each sample's checksums on its first read, if the cache has them.
        """
        return cls(tuple(Path(folder) for folder in folders), check=check)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(TargetCache, check=self._check), (self._folders,)

    def __len__(self) -> int:
        return len(self._index)

    @property
    def has_checksums(self) -> bool:
        return self._checksums is not None

    @property
    def lengths(self) -> NDArray[np.uint32]:
        """The number of tokens in each sample."""
        return self._index["seq_len"]

    @property
    def shard_ids(self) -> NDArray[np.uint32]:
        return self._index["shard_id"]

    @property
    def starts(self) -> NDArray[np.uint64]:
        """The byte offset of each sample in its shard."""
        return self._index[PARTS[0]]

    def shard_end(self, shard_id: int) -> int:
        """Return the offset at which a shard's last sample ends."""
        return int(self._shard_ends[shard_id])

    @cached_property
    def _shard_ends(self) -> NDArray[np.uint64]:
        """One pass over the index serves all shards, of which there can be thousands."""
        ends = np.zeros(len(self.manifest.shards), np.uint64)
        index = self._index[self.shard_ids < len(ends)]  # a corrupt record can name any shard
        for part, token_bytes in zip(PARTS, self.manifest.shape.part_bytes(1), strict=True):
            np.maximum.at(ends, index["shard_id"], index[part] + index["seq_len"].astype(np.uint64) * token_bytes)
        return ends

    def shard_path(self, shard_id: int) -> Path:
        name = self.manifest.shards[shard_id]
        return next((path for folder in self._folders if (path := folder / name).exists()), self._folders[0] / name)

    def __getitem__(self, sample_id: int) -> Sample:
        """Raises IndexError or CorruptSample."""
        sample_id = range(len(self))[sample_id]
        index = self._index[sample_id]
        content = self._checked_shard(sample_id, index)
        shape = self.manifest.shape
        seq_len = int(index["seq_len"])

        def view(part: str, dtype: type[np.generic], width: int = 1) -> NDArray[Any]:
            return np.frombuffer(content, dtype, seq_len * width, int(index[part]))

        return Sample(
            key=self._key(sample_id),
            input_ids=view("input_ids", np.int32).copy(),
            attention_mask=view("attention_mask", np.uint8).copy(),
            loss_mask=view("loss_mask", np.uint8).copy(),
            hidden=view("target_hidden_states", np.uint16, shape.layers * shape.hidden_size).reshape(seq_len, -1),
            last_hidden=view("target_last_hidden_states", np.uint16, shape.hidden_size).reshape(seq_len, -1),
            sample_id=sample_id,
        )

    def __iter__(self) -> Iterator[Sample]:
        return (self[sample_id] for sample_id in range(len(self)))

    def _checked_shard(self, sample_id: int, index: Record) -> mmap.mmap:
        """Verify a sample and return its shard."""
        checksums = self._checksums[sample_id] if self._checksums is not None and self._check else None
        shard_id = int(index["shard_id"])
        if shard_id >= (num_shards := len(self.manifest.shards)):
            raise self._error(sample_id, Fault("index", f"refers to shard {shard_id}, but there are {num_shards}"))
        try:
            content = self._map_shard(shard_id)
        except (OSError, ValueError) as error:  # mmap raises ValueError for an empty file
            raise self._error(sample_id, Fault("shard", f"cannot be read: {error}")) from error
        fault = check_bounds(len(content), self.manifest.shape, index, checksums)
        if fault is None and checksums is not None and not self._verified[sample_id]:
            fault = check_content(content, self.manifest.shape, index, checksums)
            self._verified[sample_id] = fault is None
        if fault is not None:
            raise self._error(sample_id, fault)
        return content

    def _map_shard(self, shard_id: int) -> mmap.mmap:
        if shard_id not in self._mapped_shards:
            with self.shard_path(shard_id).open("rb") as file:
                self._mapped_shards[shard_id] = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
        return self._mapped_shards[shard_id]

    def _key(self, sample_id: int) -> int:
        return sample_id if self._checksums is None else int(self._checksums[sample_id]["key"])

    def _error(self, sample_id: int, fault: Fault) -> CorruptSample:
        shard_id = int(self.shard_ids[sample_id])
        return CorruptSample(
            folder=self._folders[0],
            sample_id=sample_id,
            key=self._key(sample_id) if self.has_checksums else None,
            shard=self.manifest.shards[shard_id] if shard_id < len(self.manifest.shards) else f"shard {shard_id}",
            part=fault.part,
            reason=fault.reason,
        )


def _read_records(path: Path, dtype: np.dtype[Any], num_samples: int) -> NDArray[Any]:
    try:
        content = path.read_bytes()
    except FileNotFoundError as error:
        raise InvalidRequest("cache", expected=f"a folder with {path.name}", got=str(path.parent)) from error
    if len(content) != num_samples * dtype.itemsize:
        expected = f"{num_samples} records of {dtype.itemsize} bytes, one per sample in the manifest"
        raise InvalidRequest(str(path), expected=expected, got=Described(f"{len(content)} bytes"))
    return np.frombuffer(content, dtype)
