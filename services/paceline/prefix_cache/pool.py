"""Reusable buffers for incoming records.

Faulting in fresh memory costs more than the disk or socket read that fills it.
"""

import ctypes
import threading

PAGE_BYTES = 4096
_MAX_BUFFERS = 64  # bounds the linear search for a free buffer


class BufferPool:
    """A thread-safe pool that reuses a buffer once no view of it remains.

    It retains at most ``idle_bytes``. Buffers beyond that are freed with their last view.
    """

    def __init__(self, idle_bytes: int) -> None:
        self._idle_bytes = idle_bytes
        self._lock = threading.Lock()
        self._buffers: list[bytearray] = []

    def take(self, size: int) -> memoryview:
        """Return ``size`` writable, page-aligned bytes with arbitrary contents."""
        needed = size + PAGE_BYTES
        with self._lock:
            buffer = next(
                (pooled for pooled in self._buffers if needed <= len(pooled) <= 2 * needed and _is_free(pooled)), None
            )
            if buffer is None:
                buffer = bytearray(needed + 1)
                buffer.pop()  # leaves spare capacity, so that _is_free never reallocates
                self._retain(buffer)
            start = -ctypes.addressof(ctypes.c_char.from_buffer(buffer)) % PAGE_BYTES
            return memoryview(buffer)[start : start + size]

    def _retain(self, buffer: bytearray) -> None:
        """Add a buffer to the pool, displacing free ones if the pool is over its limits."""
        self._buffers.append(buffer)
        for pooled in self._buffers[:-1]:
            if len(self._buffers) <= _MAX_BUFFERS and sum(map(len, self._buffers)) <= self._idle_bytes:
                return
            if _is_free(pooled):
                self._buffers = [other for other in self._buffers if other is not pooled]
        if len(self._buffers) > _MAX_BUFFERS or sum(map(len, self._buffers)) > self._idle_bytes:
            self._buffers.pop()


def _is_free(buffer: bytearray) -> bool:
    """Return whether no view of the buffer exists. Python refuses to resize it otherwise."""
    try:
        buffer.append(0)
    except BufferError:
        return False
    buffer.pop()
    return True
