"""A compact in-memory index of one folder's records.

A folder of 2 TB has up to two million records. A dict would spend two objects on each, and hold the GIL while it
rehashes them all. This table packs a few entries into each bucket, and grows by one bucket at a time (linear hashing).
"""

import struct
from collections.abc import Iterator, MutableMapping

from paceline.cache.prefixes.blocks import KEY_BYTES
from paceline.cache.prefixes.store import RecordLocation

_POSITION = struct.Struct("<III")  # segment, offset and length; a segment is far smaller than 4 GiB
_ENTRY_BYTES = KEY_BYTES + _POSITION.size
_MEAN_BUCKET_ENTRIES = 6


class LocationTable(MutableMapping[bytes, RecordLocation]):
    """Locations by key. One thread may change the table while others call ``find``, because buckets are immutable."""

    def __init__(self, folder_id: int) -> None:
        self._folder_id = folder_id
        self._buckets = [b""]
        self._num_entries = 0

    def find(self, key: bytes) -> RecordLocation | None:
        """Like ``get``, without the cost of an exception for a miss."""
        num_buckets, bucket = 0, b""
        while num_buckets != len(self._buckets):  # repeats only if a concurrent split may have moved the key
            num_buckets = len(self._buckets)
            bucket = self._buckets[_bucket_index(key, num_buckets)]
        start = _entry_offset(bucket, key)
        return None if start < 0 else RecordLocation(self._folder_id, *_POSITION.unpack_from(bucket, start + KEY_BYTES))

    def __getitem__(self, key: bytes) -> RecordLocation:
        if (location := self.find(key)) is None:
            raise KeyError(key)
        return location

    def __setitem__(self, key: bytes, location: RecordLocation) -> None:
        assert len(key) == KEY_BYTES, len(key)
        entry = key + _POSITION.pack(location.segment, location.offset, location.length)
        index = _bucket_index(key, len(self._buckets))
        if not self._replace(index, key, entry):
            self._buckets[index] += entry
            self._num_entries += 1
            if self._num_entries > _MEAN_BUCKET_ENTRIES * len(self._buckets):
                self._split_bucket()

    def __delitem__(self, key: bytes) -> None:
        if not self._replace(_bucket_index(key, len(self._buckets)), key, b""):
            raise KeyError(key)
        self._num_entries -= 1

    def __len__(self) -> int:
        return self._num_entries

    def __iter__(self) -> Iterator[bytes]:
        return (entry[:KEY_BYTES] for bucket in self._buckets for entry in _entries(bucket))

    def _replace(self, index: int, key: bytes, entry: bytes) -> bool:
        """Replace the key's entry in a bucket, and return whether it had one."""
        bucket = self._buckets[index]
        if (start := _entry_offset(bucket, key)) >= 0:
            self._buckets[index] = bucket[:start] + entry + bucket[start + _ENTRY_BYTES :]
        return start >= 0

    def _split_bucket(self) -> None:
        high_bit = 1 << (len(self._buckets).bit_length() - 1)
        index = len(self._buckets) - high_bit
        kept, moved = list[bytes](), list[bytes]()
        for entry in _entries(self._buckets[index]):
            (moved if hash(entry[:KEY_BYTES]) & high_bit else kept).append(entry)
        self._buckets.append(b"".join(moved))  # first, so that readers always find the moved entries somewhere
        self._buckets[index] = b"".join(kept)


def _bucket_index(key: bytes, num_buckets: int) -> int:
    """Use the low bits of the hash, and one bit fewer if that bucket has not been split off yet."""
    mask = (1 << num_buckets.bit_length()) - 1
    index = hash(key) & mask
    return index if index < num_buckets else index & (mask >> 1)


def _entry_offset(bucket: bytes, key: bytes) -> int:
    """Return where the key's entry starts, or -1."""
    start = bucket.find(key)
    while start > 0 and start % _ENTRY_BYTES:  # the same bytes, across the fields of other entries
        start = bucket.find(key, start + 1)
    return start


def _entries(bucket: bytes) -> list[bytes]:
    return [bucket[start : start + _ENTRY_BYTES] for start in range(0, len(bucket), _ENTRY_BYTES)]
