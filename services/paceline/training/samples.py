"""The samples of a run: the held-out split, the training order, and the anchors within a sample.

The order depends only on the seed and the step, so a resumed run reads what the killed one would have read.
"""

import zlib
from bisect import bisect_right
from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from paceline.cache.targets import CorruptSample, Sample, TargetCache
from paceline.common.runtime.programs.command import Progress
from paceline.common.types.errors import Described, InvalidRequest

_HELD_OUT_EVERY = 40
_MAX_REPORTED = 3  # corrupt samples that are logged individually


class SampleSet:
    """The samples of several caches of one target, split into training and held-out samples.

    The split uses a checksum of the cache's index and the sample's id, so it is the same in every run on these caches.
    If ``held_out`` names further caches, exactly their samples are held out instead.
    """

    def __init__(self, folders: Sequence[Path], held_out: Sequence[Path] = ()) -> None:
        """Raises InvalidRequest if there are too few samples, or if the caches differ in layers or target."""
        if not folders:
            raise InvalidRequest("cache", expected="at least one folder", got=[])
        num_training_caches, folders = len(folders), [*folders, *held_out]
        self.caches = [TargetCache.open(folder) for folder in folders]
        self.manifest = self.caches[0].manifest
        for folder, cache in zip(folders, self.caches, strict=True):
            for field in ("target_layer_ids", "hidden_size", "target_model"):
                if getattr(cache.manifest, field) != getattr(self.manifest, field):
                    raise InvalidRequest(
                        f"cache.{field}",
                        expected=f"{getattr(self.manifest, field)}, as in {folders[0]}",
                        got=Described(f"{getattr(cache.manifest, field)} in {folder}"),
                    )
        self._cache_starts = list(accumulate(map(len, self.caches[:-1]), initial=0))
        self.lengths = np.concatenate([cache.lengths for cache in self.caches]).astype(np.int64)
        self._epoch_order = lru_cache(maxsize=1)(_epoch_order)  # shuffles once per epoch, not in every step
        self._corrupt: dict[int, str] = {}  # sample index -> error message
        self.held_out: list[int] = []
        self.training: list[int] = []
        for index in range(len(self)):
            cache_index, sample_id = self._locate(index)
            checksum = zlib.crc32(f"{cache_index}:{sample_id}".encode())
            is_training = cache_index < num_training_caches if held_out else checksum % _HELD_OUT_EVERY
            (self.training if is_training else self.held_out).append(index)
        if not self.training or not self.held_out:
            raise InvalidRequest("cache", expected=f"about {_HELD_OUT_EVERY} samples or more", got=len(self))

    def __len__(self) -> int:
        return len(self.lengths)

    def _locate(self, index: int) -> tuple[int, int]:
        """Return the index of a sample's cache, and its id there."""
        cache_index = bisect_right(self._cache_starts, index) - 1
        return cache_index, index - self._cache_starts[cache_index]

    def __getitem__(self, index: int) -> Sample | None:
        """Return None for a corrupt sample."""
        cache_index, sample_id = self._locate(index)
        try:
            return self.caches[cache_index][sample_id]
        except CorruptSample as error:
            self._corrupt[index] = str(error)
            return None

    def report_corrupt(self, log: Progress) -> None:
        """Log the corrupt samples that have been skipped so far."""
        for message in list(self._corrupt.values())[:_MAX_REPORTED]:
            log(f"skipped: {message}")
        if len(self._corrupt) > _MAX_REPORTED:
            log(f"… and {len(self._corrupt) - _MAX_REPORTED} more; `paceline dataset verify` lists them")

    def order(self, seed: int, step: int, batch_size: int) -> list[int]:
        """Return the sample indices for a step. Each epoch visits every training sample once."""
        indices: list[int] = []
        while len(indices) < batch_size:
            epoch, offset = divmod(step * batch_size + len(indices), len(self.training))
            shuffled = self._epoch_order(seed, epoch, len(self.training))
            indices.extend(self.training[index] for index in shuffled[offset : offset + batch_size - len(indices)])
        return indices


def _epoch_order(seed: int, epoch: int, num_samples: int) -> NDArray[np.int64]:
    return np.random.default_rng((seed, epoch)).permutation(num_samples)


def anchor_positions(sample: Sample, limit: int | None, rng: np.random.Generator | None) -> NDArray[np.int64]:
    """Return the positions, ascending, that have context before them and a completion token after them.

    Args:
        limit: draw at most this many from ``rng``, without replacement. None returns all.
    """
    positions = np.flatnonzero(sample.loss_mask[1:])
    positions = positions[positions > 0]
    if limit is not None and len(positions) > limit:
        assert rng is not None
        positions = np.sort(rng.choice(positions, limit, replace=False))
    return positions
