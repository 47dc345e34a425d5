"""The record format in which KV blocks move between cache tiers.

A block is a few consecutive KV pages of a committed prefix, aligned to its start. The chain hash of its last page
(``engine.kv_cache.prefix``) covers its tokens, all earlier tokens, the numerics class and the authenticated tenant. The
block's key adds the memory layout, so the same tokens in another layout are another block.

    record = header ‖ payload
    header = magic, schema, payload length, payload XXH3 checksum, key, and a checksum of these fields

The header holds the key so that a misplaced record is detected. Tiers treat records as opaque; the consumer verifies
them with ``unseal``.
"""

import hashlib
import struct
from collections.abc import Sequence

import xxhash

SCHEMA = 1  # incremented when the format changes; part of every key
KEY_BYTES = 32
HEADER_BYTES = 64
PIECE_BYTES = 4 << 20  # a larger state is split, so that no record takes long to fetch
_MAGIC = b"PLkv"
_FIELDS = struct.Struct("<4sHHQQ32s")
_CHECKSUM = struct.Struct("<Q")

Buffer = bytes | memoryview
Record = tuple[Buffer, ...]
"""The header and the payload buffers, left unjoined to avoid a copy."""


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


def seal(key: bytes, payload: Sequence[Buffer]) -> Record:
    """Build a record by prefixing the payload buffers with a header."""
    assert len(key) == KEY_BYTES, len(key)
    checksum = xxhash.xxh3_64()
    for part in payload:
        checksum.update(part)
    fields = _FIELDS.pack(_MAGIC, SCHEMA, 0, sum(len(part) for part in payload), checksum.intdigest(), key)
    return (fields + _CHECKSUM.pack(xxhash.xxh3_64_intdigest(fields)), *payload)


def seal_in_place(key: bytes, record: bytearray) -> memoryview:
    """Write the header into the space reserved at the start of ``record``, which must not change afterwards."""
    (header, _) = seal(key, [memoryview(record)[HEADER_BYTES:]])
    record[:HEADER_BYTES] = header
    return memoryview(record).toreadonly()


def record_nbytes(record: Record) -> int:
    return sum(len(part) for part in record)


def payload_bytes(key: bytes, header: Buffer) -> int:
    """Validate a header against ``key`` and return the payload length. Raises CorruptRecordError."""
    if len(header) < HEADER_BYTES:
        raise CorruptRecordError(f"expected a header of {HEADER_BYTES} bytes, got {len(header)}")
    fields = bytes(header[: _FIELDS.size])
    (stored_checksum,) = _CHECKSUM.unpack_from(header, _FIELDS.size)
    magic, schema, _, length, _, stored_key = _FIELDS.unpack(fields)
    if (magic, schema) != (_MAGIC, SCHEMA) or stored_checksum != xxhash.xxh3_64_intdigest(fields):
        raise CorruptRecordError("invalid record header")
    if stored_key != key:
        raise CorruptRecordError(f"expected the record of {key.hex()[:16]}, got that of {stored_key.hex()[:16]}")
    return int(length)


def unchecked_payload(key: bytes, record: Buffer) -> memoryview:
    """Return the payload of a record that never left this process, checking only its header and length."""
    length = payload_bytes(key, record)
    payload = memoryview(record)[HEADER_BYTES:]
    if len(payload) != length:
        raise CorruptRecordError(f"expected a payload of {length} bytes, got {len(payload)}")
    return payload


def unseal(key: bytes, record: Buffer) -> memoryview:
    """Verify a record and return its payload without copying. Raises CorruptRecordError."""
    payload = unchecked_payload(key, record)
    stored_checksum = _FIELDS.unpack_from(record)[4]
    if stored_checksum != xxhash.xxh3_64_intdigest(payload):
        raise CorruptRecordError("payload checksum mismatch")
    return payload
