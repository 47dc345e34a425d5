"""Writes and reads a store's payloads, without the tiers above it."""

from collections.abc import Sequence

from paceline.cache.prefixes.record import Record
from paceline.cache.prefixes.store import Store


async def put(store: Store, key: bytes, payload: bytes = b"state") -> bool:
    (is_stored,) = await store.put([Record.of(key, payload)])
    return is_stored


async def fetch(store: Store, keys: Sequence[bytes], payload_bytes: int = len(b"state")) -> list[bytes | None]:
    """Return each key's payload, or None for a miss. Raises CorruptRecordError."""
    records = [Record(key, payload_bytes) for key in keys]
    for record, is_found in zip(records, await store.fetch(records), strict=True):
        if is_found:
            record.verify()
    return [bytes(record.payload) if record.is_filled else None for record in records]
