"""Splits a JSON object into nodes, so that objects with equal parts share them, and joins it again.

A long string is a node, as is each item of a list that is named. The list itself is a tree whose branches end where
the items' digests say so. Adding, changing or dropping an item anywhere therefore changes only one path of that tree.

A list's node has only links. Any other has a value, and the path within it at which each link's value belongs.
"""

import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from compression import zstd
from typing import Any

from paceline.common.runtime.http.large_json import dump_pieces
from paceline.router.http.storage.store import ALL_LINKS, KEY_BYTES, data_of, encode_node, links_of

MIN_SHARED_CHARS = 384  # a shorter string takes less than a node's overhead
MEAN_BRANCHES = 8
_MIN_COMPRESSED_BYTES = 256
_COMPRESSION_LEVEL = 1

_Path = tuple[str | int, ...]


class Packed:
    """The nodes of one entry, whose first links lead to the fields in ``apart``, in that order.

    Args:
        owner: salts the keys, so that neither the size nor the speed of a write reveals another owner's data.
    """

    def __init__(self, name: bytes, value: Mapping[str, Any], apart: Sequence[str], owner: str) -> None:
        self.name = name
        self.num_bytes = 0  # as if nothing were shared or compressed
        self._hash = hashlib.blake2b(json.dumps(owner).encode(), digest_size=KEY_BYTES)
        self._nodes: dict[bytes, tuple[Sequence[bytes], bytes]] = {}
        links: dict[_Path, bytes] = {(field,): self._add_field(value[field]) for field in apart}
        self._nodes[name] = self._node({**value, **dict.fromkeys(apart)}, links)

    @property
    def keys(self) -> list[bytes]:
        return list(self._nodes)

    def encode(self, keys: Iterable[bytes]) -> dict[bytes, bytes]:
        return {key: encode_node(self._nodes[key][0], _compress(self._nodes[key][1])) for key in keys}

    def _add_field(self, value: object) -> bytes:
        if not isinstance(value, list):
            return self._add(*self._node(value, {}))
        keys = [self._add(*self._node(item, {})) for item in value]
        while True:
            keys = [self._add(branch, b"") for branch in _branches(keys)]
            if len(keys) == 1:
                return keys[0]

    def _node(self, value: object, links: dict[_Path, bytes]) -> tuple[Sequence[bytes], bytes]:
        data = self._dump(self._without_long_strings(value, (), links), links)
        return list(links.values()), data

    def _without_long_strings(self, value: object, path: _Path, links: dict[_Path, bytes]) -> object:
        if isinstance(value, bytes | memoryview):  # ``text.media`` leaves a large body's base64 media like this
            value = str(value, errors="replace")
        if isinstance(value, str) and len(value) >= MIN_SHARED_CHARS and path:
            links[path] = self._add((), self._dump(value, ()))
            return None
        if isinstance(value, dict):
            return {key: self._without_long_strings(item, (*path, key), links) for key, item in value.items()}
        if isinstance(value, list):
            return [self._without_long_strings(item, (*path, index), links) for index, item in enumerate(value)]
        return value

    def _dump(self, value: object, paths: Iterable[_Path]) -> bytes:
        data = b"".join(dump_pieces([value, list(paths)]))
        self.num_bytes += len(data)
        return data

    def _add(self, links: Sequence[bytes], data: bytes) -> bytes:
        digest = self._hash.copy()
        digest.update(encode_node(links, data))
        self._nodes[key := digest.digest()] = links, data
        return key


def unpack(name: bytes, nodes: Mapping[bytes, bytes], num_links: int = ALL_LINKS) -> Any:
    """Return the value of a node. The values of the links after ``num_links`` are left null."""
    node = nodes[name]
    links = links_of(node)[:num_links]
    if not (data := data_of(node)):
        values = (unpack(link, nodes) for link in links)
        is_leaf = not links or data_of(nodes[links[0]])
        return list(values) if is_leaf else [item for branch in values for item in branch]
    value, paths = json.loads(data if data.startswith(b"[") else zstd.decompress(data))
    for link, (*path, last) in zip(links, paths, strict=False):
        parent = value
        for step in path:
            parent = parent[step]
        parent[last] = unpack(link, nodes)
    return value


def _branches(keys: Sequence[bytes]) -> list[list[bytes]]:
    """A branch has at least two keys, so that each level is smaller, and a bounded number even if they are equal."""
    branches: list[list[bytes]] = [[]]
    for key in keys:
        last = branches[-1]
        if len(last) > 1 and (key[0] % MEAN_BRANCHES == 0 or len(last) == 4 * MEAN_BRANCHES):
            branches.append([])
        branches[-1].append(key)
    return branches


def _compress(data: bytes) -> bytes:
    return zstd.compress(data, _COMPRESSION_LEVEL) if len(data) >= _MIN_COMPRESSED_BYTES else data
