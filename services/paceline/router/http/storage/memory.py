"""The ``Store`` of a single router. ``store.lua`` does the same within Redis."""

import time
from collections import Counter, OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from paceline.common.types.errors import Unavailable
from paceline.router.http.storage.store import (
    ADMISSION_SHARE,
    ALLOCATOR_FACTOR,
    NODE_OVERHEAD_BYTES,
    ROOM_FACTOR,
    SHRINK_FACTOR,
    Found,
    Space,
    data_of,
    encode_node,
    links_of,
)

_SWEEP_BATCH = 128


@dataclass(slots=True)
class _Graph:
    nodes: dict[bytes, bytes] = field(default_factory=dict)
    counts: Counter[bytes] = field(default_factory=Counter)  # of the links to each node
    used_at: OrderedDict[bytes, float] = field(default_factory=OrderedDict)  # by entry, least recently used first
    num_bytes: int = 0


class MemoryStore:
    """``full_message`` says which memory is full, and the remedy."""

    def __init__(self, capacity_bytes: int, full_message: str, clock: Callable[[], float] = time.monotonic) -> None:
        self.num_bytes = 0
        self._capacity_bytes = capacity_bytes
        self._full_message = full_message
        self._clock = clock
        self._graphs: dict[Space, _Graph] = {}

    async def read(self, space: Space, names: Sequence[bytes], num_links: int) -> Mapping[bytes, bytes]:
        graph = self._graph(space)
        entries = {name: graph.nodes[name] for name in self._renew(space, names)}
        links = [link for node in entries.values() for link in links_of(node)[:num_links]]
        return entries | _reachable(links, graph.nodes, ())

    async def renew(self, space: Space, names: Collection[bytes], *, needs_room: bool) -> None:
        self._renew(space, names)
        if needs_room and self._room() <= 0:
            raise Unavailable(self._full_message)

    async def missing(self, space: Space, keys: Sequence[bytes]) -> Sequence[bytes]:
        nodes = self._graph(space).nodes
        return [key for key in keys if key not in nodes]

    async def write(self, space: Space, name: bytes, nodes: Mapping[bytes, bytes], renewed: Collection[bytes]) -> bool:
        try:
            new = _reachable([name], nodes, self._graph(space).nodes)
        except KeyError:
            return False
        if self.num_bytes + sum(map(_size, new.values())) > self._capacity_bytes:
            raise Unavailable(self._full_message)
        self._renew(space, renewed)
        self._add(space, name, new)
        return True

    async def swap(self, space: Space, name: bytes, expected: bytes, data: bytes) -> Found | None:
        graph = self._graph(space)
        if self._is_live(space, name):
            if (current := data_of(graph.nodes[name])) not in (expected, data):
                return Found(current, self._clock() - graph.used_at[name])
        elif data and self._room() <= 0:
            raise Unavailable(self._full_message)
        self._remove(graph, name)
        if data:
            self._add(space, name, {name: encode_node((), data)})
        return None

    async def delete(self, space: Space, name: bytes) -> None:
        self._remove(self._graph(space), name)

    async def sweep(self, space: Space) -> float | None:
        graph = self._graph(space)
        for _ in range(_SWEEP_BATCH):
            if not graph.used_at:
                self._graphs.pop(space, None)
                return None
            name, used_at = next(iter(graph.used_at.items()))
            if (left_s := used_at + space.ttl_s - self._clock()) > 0:
                return left_s
            self._remove(graph, name)
        return 0.0

    async def close(self) -> None:
        self._graphs.clear()

    def _graph(self, space: Space) -> _Graph:
        return self._graphs.get(space) or _Graph()

    def _room(self) -> float:
        return ADMISSION_SHARE * self._capacity_bytes - self.num_bytes

    def _is_live(self, space: Space, name: bytes) -> bool:
        used_at = self._graph(space).used_at.get(name)
        return used_at is not None and self._clock() < used_at + space.ttl_s

    def _renew(self, space: Space, names: Iterable[bytes]) -> list[bytes]:
        used_at = self._graph(space).used_at
        live = [name for name in names if self._is_live(space, name)]
        for name in live:
            used_at[name] = self._clock()
            used_at.move_to_end(name)
        return live

    def _add(self, space: Space, name: bytes, new: Mapping[bytes, bytes]) -> None:
        graph = self._graphs[space] = self._graph(space)
        added = sum(map(_size, new.values()))
        graph.nodes |= new
        graph.counts.update(link for node in new.values() for link in links_of(node))
        graph.used_at[name] = self._clock()
        graph.used_at.move_to_end(name)
        self._count(graph, added)
        floor = graph.num_bytes - SHRINK_FACTOR * added
        while len(graph.used_at) > 1 and graph.num_bytes > max(floor, min(space.max_bytes, ROOM_FACTOR * self._room())):
            self._remove(graph, next(iter(graph.used_at)))

    def _remove(self, graph: _Graph, name: bytes) -> None:
        unlinked = [] if graph.used_at.pop(name, None) is None else [name]
        while unlinked:
            node = graph.nodes.pop(unlinked.pop())
            self._count(graph, -_size(node))
            for link in links_of(node):
                graph.counts[link] -= 1
                if not graph.counts[link]:
                    del graph.counts[link]
                    unlinked.append(link)

    def _count(self, graph: _Graph, num_bytes: int) -> None:
        graph.num_bytes += num_bytes
        self.num_bytes += num_bytes


def _reachable(keys: list[bytes], nodes: Mapping[bytes, bytes], known: Collection[bytes]) -> dict[bytes, bytes]:
    """Return the nodes that the keys lead to, up to the ``known`` ones. Raises KeyError if one is absent."""
    found: dict[bytes, bytes] = {}
    while keys:
        if (key := keys.pop()) not in found and key not in known:
            found[key] = nodes[key]
            keys += links_of(found[key])
    return found


def _size(node: bytes) -> int:
    return NODE_OVERHEAD_BYTES + int(ALLOCATOR_FACTOR * len(node))
