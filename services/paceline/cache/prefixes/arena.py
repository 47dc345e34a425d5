"""Allocates records in one piece of memory, which an engine in another process can map and pin.

A record's memory is reused only once no view of it remains. So a transfer that outlives its request, or its record's
eviction, cannot damage another record.
"""

import mmap
import weakref
from collections import deque

import numpy as np

from paceline.cache.prefixes.record import PAGE_BYTES, Record, footprint
from paceline.common.config.verifier import TRANSIT_BYTES

REGION_BYTES = 64 << 30  # drivers limit the memory that one call pins, and a copy must stay within it


class Arena:
    """Best fit with coalescing, which also reuses memory before it touches more. Only one thread may allocate."""

    def __init__(self, memory: mmap.mmap, region_bytes: int = REGION_BYTES) -> None:
        if hasattr(mmap, "MADV_DONTDUMP"):  # a core dump would hold tenants' KV data, and could fill the disk
            memory.madvise(mmap.MADV_DONTDUMP)
        self._memory = np.frombuffer(memory, np.uint8)
        self._region_bytes = region_bytes
        self._released: deque[tuple[int, int]] = deque()  # starts and ends; any thread may append
        # Three views of the free extents:
        self._end_by_start: dict[int, int] = {}
        self._start_by_end: dict[int, int] = {}
        self._starts_by_size: dict[int, set[int]] = {}
        size = len(memory) - len(memory) % PAGE_BYTES
        for start in range(0, size, region_bytes):
            self._add(start, min(start + region_bytes, size))

    @classmethod
    def private(cls, budget_bytes: int) -> Arena:
        """Return an arena for a memory tier that only this process uses. It takes memory as it fills."""
        no_reserve = getattr(mmap, "MAP_NORESERVE", 0)
        return cls(mmap.mmap(-1, budget_bytes + TRANSIT_BYTES, flags=mmap.MAP_PRIVATE | mmap.MAP_ANON | no_reserve))

    @classmethod
    def shared(cls, path: str, *, populate: bool) -> Arena:
        """Map an engine's file. ``populate`` spares the first read into each page a fault, and needs all the memory."""
        with open(path, "r+b") as file:
            return cls(mmap.mmap(file.fileno(), 0, flags=mmap.MAP_SHARED | (mmap.MAP_POPULATE if populate else 0)))

    def allocate(self, key: bytes, payload_bytes: int) -> Record | None:
        """Return a record with arbitrary contents, or None if no free extent is large enough."""
        while self._released:
            self._free(*self._released.popleft())
        needed = footprint(payload_bytes)
        size = min((size for size in self._starts_by_size if size >= needed), default=None)
        if size is None:
            return None
        start = next(iter(self._starts_by_size[size]))
        self._remove(start)
        if size > needed:
            self._add(start + needed, start + size)
        owner = self._memory[start : start + needed]  # every view of the record refers to it
        weakref.finalize(owner, self._released.append, (start, start + needed)).atexit = False
        return Record(key, payload_bytes, owner.data, start)

    def _free(self, start: int, end: int) -> None:
        if start % self._region_bytes and start in self._start_by_end:
            start = self._start_by_end[start]
            self._remove(start)
        if end % self._region_bytes and end in self._end_by_start:
            end = self._remove(end)
        self._add(start, end)

    def _add(self, start: int, end: int) -> None:
        self._end_by_start[start] = end
        self._start_by_end[end] = start
        self._starts_by_size.setdefault(end - start, set()).add(start)

    def _remove(self, start: int) -> int:
        """Take a free extent, and return its end."""
        end = self._end_by_start.pop(start)
        del self._start_by_end[end]
        starts = self._starts_by_size[end - start]
        starts.remove(start)
        if not starts:
            del self._starts_by_size[end - start]
        return end
