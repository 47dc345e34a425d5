"""Interfaces of the remote cache tiers: key-value stores that may lose any record at any time."""

import struct
from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar, Protocol

from paceline.cache.prefixes.record import Record
from paceline.common.types.workers import CacheTier


class Store(Protocol):
    """A cache tier behind a network or a disk.

    Methods never raise or wait indefinitely. A failure or timeout becomes a miss or a rejected write, which the store
    counts and logs. After a timeout, a thread may still use a record's memory, so a record is filled at most once.
    """

    async def contains(self, keys: Sequence[bytes]) -> list[bool]:
        """Return whether each key appears to be present. It may be evicted before it is fetched."""
        ...

    async def fetch(self, records: Sequence[Record]) -> list[bool]:
        """Fill empty records, one after the other, and return which were found. The caller must verify those."""
        ...

    async def put(self, records: Sequence[Record]) -> list[bool]:
        """Store sealed records in their order, and return which were accepted."""
        ...

    async def delete(self, keys: Sequence[bytes]) -> None:
        """Remove records, typically corrupt ones."""
        ...

    def state(self) -> CacheTier:
        """Report the tier's location and any error. An unused store starts connecting in the background."""
        ...

    async def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class RecordLocation:
    """A record's location in a segment folder, stored in the index as 32 bytes."""

    folder: int  # 64-bit id assigned when the folder was created
    segment: int
    offset: int  # in bytes
    length: int  # of the record, header included

    _FORMAT: ClassVar = struct.Struct("<QIQQ4x")

    def pack(self) -> bytes:
        return self._FORMAT.pack(self.folder, self.segment, self.offset, self.length)

    @classmethod
    def unpack(cls, data: bytes) -> RecordLocation | None:
        """Parse a location, or return None if the data has the wrong size."""
        return cls(*cls._FORMAT.unpack(data)) if len(data) == cls._FORMAT.size else None


class Index(Protocol):
    """A shared map from keys to record locations. Entries are hints, and methods never raise."""

    async def find(self, keys: Sequence[bytes]) -> list[RecordLocation | None]:
        """Return the locations in key order, using one concurrent round trip per shard."""
        ...

    async def publish(self, locations: dict[bytes, RecordLocation]) -> None: ...

    async def retract(self, keys: Sequence[bytes]) -> None: ...
