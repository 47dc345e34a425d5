"""The interface of the two stores, and the rules that they share.

A store holds *nodes* of bytes, which link to other nodes. A node's key is a digest of its content, so equal parts are
stored once, and a node is removed with the last link to it. An *entry* is a node that has a name in place of that
digest, and lives until it expires, is displaced or is deleted. Every operation is atomic.

Nodes belong to a ``Space``. Writing displaces only that space's entries, the least recently used first.
"""

import hashlib
import json
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

KEY_BYTES = 16
ALL_LINKS = 2**31
NODE_OVERHEAD_BYTES = 256  # its key, its count of links and their slots in hash tables
ALLOCATOR_FACTOR = 1.125  # allocators round sizes up
ADMISSION_SHARE = 7 / 8  # of a store's capacity; the rest is for requests that have been admitted
# A space may hold this many times the room that is left, like a queue in a switch's shared buffer. Large spaces thus
# stop growing before the store is full, and leave room for a new tenant.
ROOM_FACTOR = 2
SHRINK_FACTOR = 2  # a space above its limit frees this many times what it adds, which bounds the work of one write
_COUNT_BYTES = 4


class Space(NamedTuple):
    """One kind of data of one tenant."""

    kind: str
    tenant: str
    max_bytes: int
    ttl_s: float  # from an entry's last use


class Found(NamedTuple):
    data: bytes
    idle_s: float  # since it was written, by the store's clock


class Store(Protocol):
    """Every method raises Unavailable with the cause if the store fails, or lacks the room that it needs."""

    async def read(self, space: Space, names: Sequence[bytes], num_links: int) -> Mapping[bytes, bytes]:
        """Renew the entries that exist. Return them, and all nodes that their first ``num_links`` links lead to."""

    async def renew(self, space: Space, names: Collection[bytes], *, needs_room: bool) -> None:
        """Renew the entries that exist. With ``needs_room``, check that the store admits a new one."""

    async def missing(self, space: Space, keys: Sequence[bytes]) -> Sequence[bytes]: ...

    async def write(self, space: Space, name: bytes, nodes: Mapping[bytes, bytes], renewed: Collection[bytes]) -> bool:
        """Add an entry unless it exists. Return False if it needs a node that is neither stored nor in ``nodes``."""

    async def swap(self, space: Space, name: bytes, expected: bytes, data: bytes) -> Found | None:
        """Compare and swap an entry that has no links: set it to ``data``, or delete it if ``data`` is empty.

        If it exists and holds neither ``expected`` nor ``data``, leave it unchanged and return what it holds.
        """

    async def delete(self, space: Space, name: bytes) -> None:
        """Delete the entry if it exists. There is no result, because a retry cannot tell whether it existed."""

    async def sweep(self, space: Space) -> float | None:
        """Remove some expired entries. Return the seconds until the next one expires, or None if none is left."""

    async def close(self) -> None: ...


def entry_name(*identity: str) -> bytes:
    return hashlib.blake2b(json.dumps(identity).encode(), digest_size=KEY_BYTES, person=b"entry").digest()


def encode_node(links: Sequence[bytes], data: bytes) -> bytes:
    return b"".join((len(links).to_bytes(_COUNT_BYTES), *links, data))


def links_of(node: bytes) -> list[bytes]:
    return [node[start : start + KEY_BYTES] for start in range(_COUNT_BYTES, _data_offset(node), KEY_BYTES)]


def data_of(node: bytes) -> bytes:
    return node[_data_offset(node) :]


def _data_offset(node: bytes) -> int:
    return _COUNT_BYTES + KEY_BYTES * int.from_bytes(node[:_COUNT_BYTES])
