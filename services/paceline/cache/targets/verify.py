"""Integrity check of a whole target cache."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import numpy as np

from paceline.cache.targets.integrity import CorruptSample
from paceline.cache.targets.reader import TargetCache


@dataclass(frozen=True, slots=True)
class ShardFault:
    """A shard that is missing or truncated."""

    name: str
    reason: str


@dataclass(frozen=True, slots=True)
class IntegrityReport:
    num_samples: int
    num_bytes: int
    has_checksums: bool
    corrupt: tuple[CorruptSample, ...]
    shards: tuple[ShardFault, ...]

    @property
    def intact(self) -> bool:
        return not self.corrupt and not self.shards


def verify(cache: TargetCache, progress: Callable[[int], None] = lambda num_bytes: None) -> IntegrityReport:
    """Read every sample in disk order, passing its size to ``progress``. The cache should be opened with ``check``."""
    token_bytes = cache.manifest.shape.token_bytes
    corrupt = []
    for sample_id in np.lexsort((cache.starts, cache.shard_ids)):
        try:
            cache[int(sample_id)]
        except CorruptSample as error:
            corrupt.append(error)
        progress(int(cache.lengths[sample_id]) * token_bytes)
    return IntegrityReport(
        num_samples=len(cache),
        num_bytes=int(cache.lengths.sum(dtype=np.int64)) * token_bytes,
        has_checksums=cache.has_checksums,
        corrupt=tuple(sorted(corrupt, key=lambda error: error.sample_id)),
        shards=tuple(_shard_faults(cache)),
    )


def _shard_faults(cache: TargetCache) -> Iterator[ShardFault]:
    for shard_id, name in enumerate(cache.manifest.shards):
        path = cache.shard_path(shard_id)
        if not path.exists():
            yield ShardFault(name, "the file is missing")
        elif (size := path.stat().st_size) < (end := cache.shard_end(shard_id)):
            yield ShardFault(name, f"the file has {size} bytes, but its samples end at byte {end}")
