"""A writer's journal: one entry per sample, made of its index record and its checksum record.

An entry with no tokens records that the writer claimed a shard. An entry is appended after its sample's data, so a
killed writer leaves either data without an entry or a partial entry. Both are truncated when it resumes.
"""

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from paceline.cache.targets.layout import CHECKSUM_RECORD, INDEX_RECORD, PARTS, record_crc

ENTRY = np.dtype([("index", INDEX_RECORD), ("checksums", CHECKSUM_RECORD)])

_FILE_NAME = re.compile(r"writer-(\d{5,})\.journal")


def journals(folder: Path) -> list[Path]:
    """Return a cache's journal files, ordered by writer number."""
    found = [(int(match[1]), folder / name) for name in os.listdir(folder) if (match := _FILE_NAME.fullmatch(name))]
    return [path for _, path in sorted(found)]


def encode_entry(key: int, shard_id: int, seq_len: int, offsets: Sequence[int], crcs: Sequence[int]) -> bytes:
    index = np.array((key, shard_id, seq_len, *offsets), INDEX_RECORD)
    checksums = np.array((key, *crcs, 0), CHECKSUM_RECORD)
    checksums["record"] = record_crc(index, checksums)
    return index.tobytes() + checksums.tobytes()


def encode_claim(shard_id: int) -> bytes:
    zeros = (0,) * len(PARTS)
    return encode_entry(0, shard_id, 0, zeros, zeros)


def load(path: Path) -> NDArray[Any]:
    """Return a journal's entries, skipping corrupt ones. A missing journal has none."""
    try:
        content = path.read_bytes()
    except FileNotFoundError:
        content = b""
    entries = np.frombuffer(content, ENTRY, len(content) // ENTRY.itemsize)
    intact = [int(entry["checksums"]["record"]) == record_crc(entry["index"], entry["checksums"]) for entry in entries]
    return entries[np.array(intact, np.bool_)]
