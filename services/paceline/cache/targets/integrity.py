"""Integrity checks for one stored sample. Each returns the first fault that it finds, or None."""

import mmap
import zlib
from dataclasses import dataclass
from pathlib import Path

from paceline.cache.targets.layout import PARTS, Record, SampleShape, record_crc
from paceline.common.types.errors import PacelineError

_CHUNK_BYTES = 1 << 24


class CorruptSample(PacelineError):
    """One sample is corrupt. The rest of its cache is still usable."""

    def __init__(self, *, folder: object, sample_id: int, key: int | None, shard: str, part: str, reason: str) -> None:
        self.sample_id = sample_id
        self.key = key
        self.shard = shard
        self.part = part
        key_note = "" if key is None or key == sample_id else f" (key {key})"
        super().__init__(f"{folder}: sample {sample_id}{key_note} in {shard}: {part}: {reason}")


@dataclass(frozen=True, slots=True)
class Fault:
    part: str
    reason: str


def is_intact(shard: Path, shape: SampleShape, index: Record, checksums: Record) -> bool:
    """Run both checks on a shard that is not mapped yet."""
    try:
        if check_bounds(shard.stat().st_size, shape, index, checksums) is not None:
            return False
        with shard.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
            return check_content(content, shape, index, checksums) is None
    except OSError:
        return False


def check_bounds(shard_bytes: int, shape: SampleShape, index: Record, checksums: Record | None) -> Fault | None:
    """Check that the index record is valid and points inside the shard."""
    if checksums is not None and record_crc(index, checksums) != int(checksums["record"]):
        return Fault("index", "the record does not match its checksum")
    if not index["seq_len"]:
        return Fault("index", "the sample has no tokens")
    for part, length in zip(PARTS, shape.part_bytes(int(index["seq_len"])), strict=True):
        if (end := int(index[part]) + length) > shard_bytes:
            return Fault(part, f"truncated: ends at byte {end}, but the shard has {shard_bytes} bytes")
    return None


def check_content(content: mmap.mmap, shape: SampleShape, index: Record, checksums: Record) -> Fault | None:
    """Compare each part with its stored checksum."""
    with memoryview(content) as view:
        for part, length in zip(PARTS, shape.part_bytes(int(index["seq_len"])), strict=True):
            start = int(index[part])
            crc = 0
            for offset in range(start, start + length, _CHUNK_BYTES):
                with view[offset : min(offset + _CHUNK_BYTES, start + length)] as chunk:
                    crc = zlib.crc32(chunk, crc)
            if crc != int(checksums[part]):
                return Fault(part, f"checksum is {crc:08x}, expected {int(checksums[part]):08x}")
    return None
