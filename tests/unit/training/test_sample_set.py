"""A sample set spans several caches, and keeps the order that saved runs resume from."""

from pathlib import Path

import numpy as np
from paceline.cache.targets import TargetCacheWriter, seal
from paceline.training.samples import SampleSet

from tests.unit.cache.targets.target_cache_kit import SPEC, sample


def write_cache(folder: Path, keys: range) -> Path:
    with TargetCacheWriter(folder, SPEC) as writer:
        for key in keys:
            writer.write(sample(key))
    seal(folder)
    return folder


def test_indices_and_order_span_the_caches(tmp_path: Path) -> None:
    *folders, held_out = (write_cache(tmp_path / str(a), range(a, b)) for a, b in ((0, 5), (5, 6), (6, 9)))
    samples = SampleSet(folders, [held_out])
    assert [samples[index].key for index in range(len(samples))] == list(range(9))
    assert samples.held_out == [6, 7, 8]
    for seed, epoch, repeated in ((0, 0, []), (0, 1, []), (1, 1, []), (1, 1, [0, 1])):
        samples.training += repeated  # as the learner does
        expected = np.random.default_rng((seed, epoch)).permutation(samples.training).tolist()
        assert samples.order(seed, epoch, len(expected)) == expected
