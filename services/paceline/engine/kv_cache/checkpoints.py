"""Allocates the slots of state checkpoints, shares them by prefix and evicts them. Holds no tensors.

A checkpoint is the state of the recurrent layers at the end of a KV page, and is stored under that page's hash. Like a
page, its slot is free, held or idle. Steps allocate slots in the engine's thread, so all methods are thread-safe.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Sequence

from paceline.engine.kv_cache.prefix import PrefixIndex


class CheckpointPool:
    def __init__(self, slots: range) -> None:
        self.slots = slots
        self._free = list(reversed(slots))
        self._index = PrefixIndex()
        self._ref_counts: Counter[int] = Counter()
        self._temporary: set[int] = set()
        self._lock = threading.Lock()

    def __contains__(self, page_hash: bytes) -> bool:
        with self._lock:
            return bool(self._index.lookup([page_hash]))

    def count_resumable(self, hashes: Sequence[bytes]) -> int:
        """Count the pages of a prefix up to its last checkpoint."""
        return next((count for count in range(len(hashes), 0, -1) if hashes[count - 1] in self), 0)

    def acquire(self, page_hash: bytes) -> int | None:
        """Hold a checkpoint for reading, if it exists. One that has been used is no longer temporary."""
        with self._lock:
            slot = next(iter(self._index.lookup([page_hash])), None)
            if slot is not None:
                self._ref_counts[slot] += 1
                self._index.mark_held(slot)
                self._temporary.discard(slot)
            return slot

    def allocate(self) -> int | None:
        """Hold a slot for writing. Returns None if all are held."""
        with self._lock:
            if not self._free and not self._index.idle:
                return None
            slot = self._free.pop() if self._free else self._index.evict()
            self._temporary.discard(slot)
            self._ref_counts[slot] = 1
            return slot

    def publish(self, page_hash: bytes, slot: int, *, temporary: bool = False) -> None:
        """Share an allocated slot, unless another already has this hash. It must still be released."""
        with self._lock:
            self._index.add(page_hash, slot)
            if not temporary:
                self._temporary.difference_update(self._index.lookup([page_hash]))
            elif slot in self._index:
                self._temporary.add(slot)

    def release(self, slot: int) -> None:
        with self._lock:
            self._ref_counts[slot] -= 1
            if self._ref_counts[slot]:
                return
            if slot in self._index:
                self._index.mark_idle(slot)
            else:
                self._free.append(slot)

    def forget(self, page_hash: bytes, *, only_temporary: bool = False) -> None:
        with self._lock:
            for slot in self._index.lookup([page_hash]):
                if only_temporary and slot not in self._temporary:
                    continue
                if self._index.is_idle(slot):
                    self._free.append(slot)
                self._index.forget(slot)

    def check_integrity(self, held: Sequence[int]) -> None:
        """Assert that every slot is free, idle, or held as often as it is in ``held``."""
        self._index.check_integrity()
        assert +self._ref_counts == Counter(held), (self._ref_counts, held)
        idle = [slot for slot in self.slots if self._index.is_idle(slot)]
        assert sorted([*self._free, *idle, *set(held)]) == list(self.slots), (self._free, idle, held)
        assert not any(slot in self._index for slot in self._free), "a free slot is published"
