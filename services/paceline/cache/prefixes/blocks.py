"""The record format in which KV blocks move between cache tiers.

A block is a few consecutive KV pages of a committed prefix, aligned to its start. The chain hash of its last page
(``engine.kv_cache.prefix``) covers its tokens, all earlier tokens, the numerics class and the authenticated tenant. The
block's key adds the memory layout, so the same tokens in another layout are another block.

    record = header ‖ payload
    header = magic, schema, payload length, payload XXH3 checksum, key, and a checksum of these fields

The header holds the key so that a misplaced record is detected. Stores treat records as opaque, and their reader
verifies them with ``unseal``.
"""

import hashlib
import struct

import xxhash

SCHEMA = 1  # incremented when the format changes; part of every key
KEY_BYTES = 32
HEADER_BYTES = 64
_MAGIC = b"PLkv"
_FIELDS = struct.Struct("<4sHHQQ32s")
_CHECKSUM = struct.Struct("<Q")

Buffer = bytes | memoryview


class CorruptRecordError(ValueError):
    """A record is corrupt or belongs to another key."""


def make_layout_digest(*properties: object) -> bytes:
    """Return a 32-byte digest of a block's memory layout: dtype, shapes, pages per block, shard and so on."""
    return hashlib.sha256(repr((SCHEMA, *properties)).encode()).digest()


def make_key(chain: bytes, layout: bytes, segment: str = "") -> bytes:
    """Return the key of the block whose last page has the hash ``chain``.

    ``segment`` is empty for the KV state, or a projector's fingerprint for the block's context features.
    """
    return hashlib.sha256(layout + chain + segment.encode()).digest()


def make_header(key: bytes, payload: Buffer) -> bytes:
    assert len(key) == KEY_BYTES, len(key)
    fields = _FIELDS.pack(_MAGIC, SCHEMA, 0, len(payload), xxhash.xxh3_64_intdigest(payload), key)
    return fields + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(fields))


def unseal(key: bytes, record: Buffer) -> memoryview:
    """Verify a record and return its payload without copying. Raises CorruptRecordError."""
    if len(record) < HEADER_BYTES:
        raise CorruptRecordError(f"expected a header of {HEADER_BYTES} bytes, got {len(record)}")
    fields = bytes(record[: _FIELDS.size])
    (fields_checksum,) = _CHECKSUM.unpack_from(record, _FIELDS.size)
    magic, schema, _, length, payload_checksum, stored_key = _FIELDS.unpack(fields)
    if (magic, schema) != (_MAGIC, SCHEMA) or fields_checksum != xxhash.xxh3_64_intdigest(fields):
        raise CorruptRecordError("invalid record header")
    if stored_key != key:
        raise CorruptRecordError(f"expected the record of {key.hex()[:16]}, got that of {stored_key.hex()[:16]}")
    payload = memoryview(record)[HEADER_BYTES:]
    if len(payload) != length:
        raise CorruptRecordError(f"expected a payload of {length} bytes, got {len(payload)}")
    if payload_checksum != xxhash.xxh3_64_intdigest(payload):
        raise CorruptRecordError("payload checksum mismatch")
    return payload
