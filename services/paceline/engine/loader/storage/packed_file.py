"""The layout of an entry of ``weight_cache``. This module needs no torch.

An entry is one file: the packed matrices, a JSON index, and a trailer with the index's length and checksum.
"""

import json
import os
import struct
from typing import Any, BinaryIO

import xxhash

FOLDER = "packed"  # in the cache folder
SUFFIX = ".weights"
_TRAILER = struct.Struct("<QQ")
_MAX_INDEX_BYTES = 64 << 20


def encode_index(fields: dict[str, Any]) -> bytes:
    """Return all that follows the matrices."""
    index = json.dumps(fields).encode()
    return index + _TRAILER.pack(len(index), xxhash.xxh3_64_intdigest(index))


def read_index(file: BinaryIO) -> tuple[dict[str, Any], int]:
    """Return the index and the size of the matrices. Raises ValueError if the index is damaged."""
    end = os.fstat(file.fileno()).st_size - _TRAILER.size
    length, checksum = _TRAILER.unpack(os.pread(file.fileno(), _TRAILER.size, end)) if end > 0 else (0, 0)
    if 0 < length <= min(end, _MAX_INDEX_BYTES):
        index = os.pread(file.fileno(), length, end - length)
        if xxhash.xxh3_64_intdigest(index) == checksum:
            return json.loads(index), end - length
    raise ValueError("the file is damaged")
