"""Fills a target cache with one write per shard. A test compares the files with those of ``TargetCacheWriter``."""

import zlib
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from paceline.cache.targets import CacheSpec, Sample, journal
from paceline.cache.targets.folder import prepare_folders
from paceline.cache.targets.layout import PARTS, record_crc, shard_name

from bench.lib.progress import track

SPEC = CacheSpec(target_layer_ids=(1, 2), hidden_size=4, target_model_name_or_path="fake")
SEQ_LEN = 8
SAMPLE_BYTES = SEQ_LEN * SPEC.shape.token_bytes


def make_sample(key: int) -> Sample:
    return Sample(key, *(part[0] for part in _parts(np.array([key]))))


def fill_target_cache(folder: Path, num_samples: int, shard_samples: int) -> None:
    """Write the shards and the journal of the samples numbered from 0. The cache still has to be sealed."""
    prepare_folders(folder, [folder], SPEC)
    with (folder / "writer-00000.journal").open("wb") as journal_file:
        for shard_id, start in enumerate(track(range(0, num_samples, shard_samples), "shards written")):
            keys = np.arange(start, min(start + shard_samples, num_samples))
            parts = [part.reshape(len(keys), -1).view(np.uint8) for part in _parts(keys)]
            np.hstack(parts).tofile(folder / shard_name(shard_id))
            journal_file.write(journal.encode_claim(shard_id) + _entries(shard_id, keys, parts).tobytes())


def _parts(keys: NDArray[np.int64]) -> list[NDArray[Any]]:
    """Return the parts of these samples, each with a leading sample axis."""
    tokens = (keys[:, None] + np.arange(SEQ_LEN)).astype(np.int32)
    mask = np.ones_like(tokens, np.uint8)
    widths = (SPEC.shape.layers * SPEC.hidden_size, SPEC.hidden_size)
    return [tokens, mask, mask, *((tokens[..., None] + np.arange(width)).astype(np.uint16) for width in widths)]


def _entries(shard_id: int, keys: NDArray[np.int64], parts: list[NDArray[np.uint8]]) -> NDArray[Any]:
    entries: NDArray[Any] = np.zeros(len(keys), journal.ENTRY)
    index, checksums = entries["index"], entries["checksums"]
    index["sample_id"] = checksums["key"] = keys
    index["shard_id"] = shard_id
    index["seq_len"] = SEQ_LEN
    for name, offset, part in zip(PARTS, SPEC.shape.offsets(SEQ_LEN, 0), parts, strict=True):
        index[name] = offset + SAMPLE_BYTES * np.arange(len(keys))
        checksums[name] = list(map(zlib.crc32, part))
    checksums["record"] = list(map(record_crc, index, checksums))
    return entries
