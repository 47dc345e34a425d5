"""Corrupts one byte in a copy of a target cache, and checks how readers handle it."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from paceline.datasets import CorruptSample, TargetCache
from paceline.datasets.layout import CHECKSUM_FILE, INDEX_FILE, MANIFEST_FILE
from paceline.training.recipe import Recipe
from paceline.training.samples import SampleSet

NUM_TRAINING_STEPS = 10  # of a run on the corrupt copy
_REPORTED_SAMPLE = re.compile(r": sample (\d+)\b")


@dataclass(frozen=True, slots=True)
class CorruptCopy:
    folder: Path
    num_samples: int
    sample_id: int  # of the corrupt sample
    shard: str
    offset: int  # of the flipped byte in the shard


def corrupt_copy(source: Path, folder: Path, seed: int) -> CorruptCopy:
    """Copy a cache into ``folder`` and flip a byte in the middle of one sample's hidden states.

    The sample is the first that a training run with ``seed`` reads. Only its shard is copied, and the others are
    linked. The source cache is not modified.
    """
    samples = SampleSet([source])
    sample_id = samples.order(seed, 0, Recipe(steps=NUM_TRAINING_STEPS).batch_size)[0]
    cache = samples.caches[0]
    corrupt_shard_id = int(cache.shard_ids[sample_id])
    folder.mkdir()
    for name in (MANIFEST_FILE, INDEX_FILE, CHECKSUM_FILE):
        shutil.copy(source / name, folder)
    for shard_id, name in enumerate(cache.manifest.shards):
        path = cache.shard_path(shard_id).resolve()
        if shard_id == corrupt_shard_id:
            shutil.copyfile(path, folder / name)
        else:
            (folder / name).symlink_to(path)
    shard = cache.manifest.shards[corrupt_shard_id]
    part_offsets = cache.manifest.shape.offsets(int(cache.lengths[sample_id]), int(cache.starts[sample_id]))
    hidden_start, hidden_end = part_offsets[3:]
    offset = (hidden_start + hidden_end) // 2
    with (folder / shard).open("r+b") as file:
        file.seek(offset)
        [byte] = file.read(1)
        file.seek(offset)
        file.write(bytes([byte ^ 0xFF]))
    return CorruptCopy(folder, len(cache), sample_id, shard, offset)


def reported_samples(folder: Path) -> list[int]:
    """Run ``paceline dataset verify`` and return the ids of the samples that it reports as corrupt.

    Raises RuntimeError unless it exits with status 1, which scripts rely on.
    """
    command = [sys.executable, "-m", "paceline.cli.main", "dataset", "verify", str(folder)]
    result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    sys.stdout.write(result.stdout)
    if result.returncode != 1:
        raise RuntimeError(f"expected `paceline dataset verify` to exit with status 1, got {result.returncode}")
    return [int(sample_id) for sample_id in _REPORTED_SAMPLE.findall(result.stdout)]


def count_readable(copy: CorruptCopy) -> int:
    """Count the readable samples. Raises RuntimeError unless exactly the corrupted sample is skipped."""
    errors: list[CorruptSample] = []
    num_read = sum(1 for _ in TargetCache.open(copy.folder).intact_samples(errors.append))
    skipped = [error.sample_id for error in errors]
    if skipped != [copy.sample_id]:
        raise RuntimeError(f"expected to skip sample {copy.sample_id}, skipped {skipped}")
    return num_read
