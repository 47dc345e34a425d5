"""Opening and sampling a target cache, as a training run does."""

import tracemalloc
from pathlib import Path

import numpy as np
import psutil
from paceline.cache.targets import seal
from paceline.cache.targets.reader import MAX_MAPPED_SHARDS
from paceline.cache.targets.writer import SHARD_BYTES
from paceline.training.samples import SampleSet

from bench.cache.scale.fill_target_cache import fill_target_cache, make_sample
from bench.cache.scale.fixtures import Fixtures
from bench.cache.scale.timing import MAX_RECOVERY_RATIO, SIZE_RATIO, Timings, compare, in_turns
from bench.lib import stats

NUM_SAMPLES = 1_000_000
SHARD_SAMPLES = NUM_SAMPLES * SHARD_BYTES // (38 * 10**12)
OPEN_REPEATS = 10
NUM_STEPS = 200
BATCH_SIZE = 64
OPEN = "opening a target cache for training"
CHOOSE = f"choosing a batch of {BATCH_SIZE} samples"
SAMPLE = f"choosing and reading a batch of {BATCH_SIZE} samples"


class TargetCacheProbe(Timings):
    """Times operations on one target cache, and checks their results."""

    def __init__(self, folder: Path, num_samples: int) -> None:
        super().__init__()
        fill_target_cache(folder, num_samples, SHARD_SAMPLES)
        seal_s = stats.timed(lambda: seal(folder))
        tracemalloc.start()
        self._samples = SampleSet([folder])
        self._samples.order(0, 0, BATCH_SIZE)
        _, peak_bytes = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        print(
            f"{len(self._samples):,} samples in {len(self._samples.manifest.shards)} shards: "
            f"sealed in {seal_s:.3g} s, opened and shuffled in {peak_bytes / 1e6:.0f} MB"
        )
        self._folder = folder
        self._step = 0
        self.num_wrong = num_samples - len(self._samples)

    def open(self) -> None:
        with self.measure(OPEN):
            SampleSet([self._folder]).order(0, 0, BATCH_SIZE)

    def sample(self) -> None:
        with self.measure(SAMPLE):
            with self.measure(CHOOSE):
                indices = self._samples.order(0, self._step, BATCH_SIZE)
            batch = {index: self._samples[index] for index in indices}
        self._step += 1
        for index, sample in batch.items():
            self.num_wrong += sample is None or not all(map(np.array_equal, sample.parts, make_sample(index).parts))


async def measure(fixtures: Fixtures) -> bool:
    num_samples = fixtures.scaled(NUM_SAMPLES)
    full = TargetCacheProbe(fixtures.root / "targets-full", num_samples)
    tenth = TargetCacheProbe(fixtures.root / "targets-tenth", num_samples // SIZE_RATIO)
    for probe in in_turns(full, tenth, OPEN_REPEATS):
        probe.open()
    num_fds = psutil.Process().num_fds()
    epoch_steps = num_samples // SIZE_RATIO // BATCH_SIZE  # later epochs skip the checksums
    for probe in in_turns(full, tenth, min(NUM_STEPS, epoch_steps)):
        probe.sample()
    compare(CHOOSE, full, tenth, bar=None)
    print(f"{MAX_MAPPED_SHARDS} shards stay mapped; reading a sample of any other shard maps that shard first")
    met = [
        compare(OPEN, full, tenth, MAX_RECOVERY_RATIO),
        compare(SAMPLE, full, tenth),
        stats.at_most("descriptors held by both caches", psutil.Process().num_fds() - num_fds, 2 * MAX_MAPPED_SHARDS),
        stats.at_most("samples missing or wrong", full.num_wrong + tenth.num_wrong, 0),
    ]
    return all(met)
