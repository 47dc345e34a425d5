"""The memory of one record, laid out so that a device, a socket and direct disk I/O can all use it in place.

pages = room for a segment file's frame ‖ header ‖ payload ‖ zeros up to a page boundary
"""

import mmap
from typing import NamedTuple

from paceline.cache.prefixes.blocks import HEADER_BYTES, Buffer, make_header, unseal

PAGE_BYTES = 4096
FRAME_BYTES = 64
PAYLOAD_OFFSET = FRAME_BYTES + HEADER_BYTES
MEMORY = "memory"  # the name of the host memory tier


def align_to_page(offset: int) -> int:
    return -(-offset // PAGE_BYTES) * PAGE_BYTES


def footprint(payload_bytes: int) -> int:
    """Return the bytes of memory that a record takes."""
    return align_to_page(PAYLOAD_OFFSET + payload_bytes)


class Link(NamedTuple):
    """A record's place in a prefix."""

    key: bytes
    parent: bytes | None  # the record without which this one is useless
    payload_bytes: int
    is_optional: bool = False  # its block can be used without it


class Record:
    """Without ``pages``, it has memory of its own. ``offset`` is that of its pages in an arena.

    Attributes:
        is_filled: whether the payload is complete. It does not change afterwards.
        source: the tier that supplied it.
    """

    __slots__ = ("_is_sealed", "data", "is_filled", "key", "pages", "payload_offset", "source")

    def __init__(self, key: bytes, payload_bytes: int, pages: memoryview | None = None, offset: int = 0) -> None:
        self.key = key
        self.pages = memoryview(mmap.mmap(-1, footprint(payload_bytes), mmap.MAP_PRIVATE)) if pages is None else pages
        self.data = self.pages[FRAME_BYTES : PAYLOAD_OFFSET + payload_bytes]  # the header and the payload
        self.payload_offset = offset + PAYLOAD_OFFSET
        self.is_filled = False
        self.source = MEMORY
        self._is_sealed = False

    @classmethod
    def of(cls, key: bytes, payload: Buffer) -> Record:
        """Return a sealed record with a copy of the payload."""
        record = cls(key, len(payload))
        record.payload[:] = payload
        record.is_filled = True
        record.seal()
        return record

    @property
    def payload(self) -> memoryview:
        return self.data[HEADER_BYTES:]

    def seal(self) -> None:
        """Prepare a filled record for a store. It reads the whole payload, so call it off the event loop."""
        if not self._is_sealed:
            self.data[:HEADER_BYTES] = make_header(self.key, self.payload)
            self._clear_padding()
            self._is_sealed = True

    def verify(self) -> None:
        """Check what a store has delivered, off the event loop. Raises CorruptRecordError."""
        unseal(self.key, self.data)
        self._clear_padding()
        self.is_filled = self._is_sealed = True

    def _clear_padding(self) -> None:
        """It is written to disk, and may hold part of another tenant's record."""
        padding = self.pages[FRAME_BYTES + len(self.data) :]
        padding[:] = bytes(len(padding))
