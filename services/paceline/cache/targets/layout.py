"""The binary layout of a target cache: DeepSpec's version 2, plus Paceline's checksum file.

A sample of S tokens is stored in one shard as five contiguous little-endian parts: input_ids int32[S], attention_mask
uint8[S], loss_mask uint8[S], target_hidden_states bf16[S, L·H] (L layers of width H, in the order of
target_layer_ids) and target_last_hidden_states bf16[S, H] (after the final norm).
"""

import zlib
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

MANIFEST_FILE = "manifest.json"
INDEX_FILE = "samples.idx"
CHECKSUM_FILE = "samples.crc"

PARTS = ("input_ids", "attention_mask", "loss_mask", "target_hidden_states", "target_last_hidden_states")
INDEX_RECORD = np.dtype(
    [("sample_id", "<u8"), ("shard_id", "<u4"), ("seq_len", "<u4"), *((part, "<u8") for part in PARTS)]
)
"""A 56-byte record of ``samples.idx``. Each part's field is its byte offset in the shard."""

CHECKSUM_RECORD = np.dtype([("key", "<u8"), *((part, "<u4") for part in PARTS), ("record", "<u4")])
"""A 32-byte record of ``samples.crc``, in index order. Each part's field is its CRC-32; see also ``record_crc``."""

Record = Any  # a numpy.void of a structured dtype, whose fields numpy cannot type


@dataclass(frozen=True, slots=True, eq=False)
class Sample:
    """A sequence of S tokens with the target's hidden states, as raw bf16 values.

    In a sample read from a cache, the hidden states are read-only views of the shard and the other arrays are copies.
    """

    key: int  # assigned by the writer; a cache is sorted by key
    input_ids: NDArray[np.int32]  # [S]
    attention_mask: NDArray[np.uint8]  # [S], all ones
    loss_mask: NDArray[np.uint8]  # [S], 1 for assistant tokens
    hidden: NDArray[np.uint16]  # [S, L·H]
    last_hidden: NDArray[np.uint16]  # [S, H]
    sample_id: int = -1  # index in the cache; -1 if not read from one

    @property
    def parts(self) -> tuple[NDArray[Any], ...]:
        """The arrays in the order of PARTS."""
        return self.input_ids, self.attention_mask, self.loss_mask, self.hidden, self.last_hidden


@dataclass(frozen=True, slots=True)
class SampleShape:
    layers: int
    hidden_size: int

    def part_bytes(self, seq_len: int) -> tuple[int, ...]:
        hidden_bytes = 2 * self.hidden_size * seq_len
        return 4 * seq_len, seq_len, seq_len, self.layers * hidden_bytes, hidden_bytes

    def offsets(self, seq_len: int, start: int) -> tuple[int, ...]:
        """Return the offset of each part of a sample that begins at ``start``."""
        return tuple(accumulate(self.part_bytes(seq_len)[:-1], initial=start))

    @property
    def token_bytes(self) -> int:
        return sum(self.part_bytes(1))

    def end_offset(self, index: Record) -> int:
        sizes = self.part_bytes(int(index["seq_len"]))
        return max(int(index[part]) + size for part, size in zip(PARTS, sizes, strict=True))


def shard_name(shard_id: int) -> str:
    return f"shard-{shard_id:05d}.bin"


def record_crc(index: Record, checksums: Record) -> int:
    """Return the CRC-32 of both records, excluding ``record`` itself and ``sample_id``, which sealing rewrites."""
    return zlib.crc32(checksums.tobytes()[:-4], zlib.crc32(index.tobytes()[8:]))
