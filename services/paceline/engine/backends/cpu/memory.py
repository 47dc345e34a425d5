"""Memory for what a step reads from one end to the other: weights and KV pages.

The system provides it as it is first written to, and in huge pages where it has them: a core keeps track of few small
ones at a time, and looks up the others while it could be reading.
"""

from __future__ import annotations

import mmap

import torch
from torch import Tensor

_CHUNK_BYTES = 64 << 20
_ALIGNMENT = 64  # a cache line


def zeros(rows: int, width: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    """Zeros [rows, width]; ``torch.zeros`` would write them all, and so hold the memory of what is yet to come."""
    if device.type != "cpu":
        return torch.zeros(rows, width, dtype=dtype, device=device)
    count = rows * width
    return torch.frombuffer(_map(count * dtype.itemsize), dtype=dtype, count=count).view(rows, width)


class Room:
    """Where tensors that live as long as a model lie side by side."""

    def __init__(self) -> None:
        self._chunk, self._used = _map(_CHUNK_BYTES), 0

    def place(self, tensor: Tensor) -> Tensor:
        """A contiguous copy of a tensor on a CPU."""
        if self._used + tensor.nbytes > len(self._chunk):
            self._chunk, self._used = _map(max(_CHUNK_BYTES, tensor.nbytes)), 0
        flat = torch.frombuffer(self._chunk, dtype=tensor.dtype, offset=self._used, count=tensor.numel())
        self._used += -(-tensor.nbytes // _ALIGNMENT) * _ALIGNMENT
        return flat.view(tensor.shape).copy_(tensor)


def _map(size: int) -> mmap.mmap:
    """Tensors made of it keep it alive."""
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    memory.madvise(mmap.MADV_HUGEPAGE)
    return memory
