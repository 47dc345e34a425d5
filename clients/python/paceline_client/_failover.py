"""Failover between servers."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from typing import Generic, TypeVar

T = TypeVar("T")


class Failover(Generic[T]):
    """A thread-safe list of servers. Requests stay on one until it fails, because their prefixes are cached there."""

    def __init__(self, items: Sequence[T]) -> None:
        assert items
        self.items = tuple(items)
        self.closed = False
        self.has_warned = False  # That no server is reachable. A client does so only once.
        self._lock = threading.Lock()
        self._index = 0

    def current(self) -> tuple[int, T]:
        with self._lock:
            return self._index, self.items[self._index]

    def mark_failed(self, index: int) -> None:
        """Switch to the next server, unless another request has already done so."""
        with self._lock:
            if self._index == index:
                self._index = (index + 1) % len(self.items)
