"""Large tensors whose rows are pages or states, and copies of a row's bytes."""

import math

import torch
from torch import Tensor

from paceline.engine.hardware import map_huge_pages


def lazy_zeros(shape: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> Tensor:
    """On a CPU, ``torch.zeros`` would write everything, and so commit all the memory at once."""
    if device.type != "cpu":
        return torch.zeros(shape, dtype=dtype, device=device)
    return torch.frombuffer(map_huge_pages(math.prod(shape) * dtype.itemsize), dtype=dtype).view(shape)


class SlotMemory:
    """Implements ``blocks.CheckpointMemory`` for a tensor with one row per slot."""

    def __init__(self, slots: Tensor) -> None:
        self._bytes = slots.view(torch.uint8)
        self.slot_bytes = self._bytes.shape[1]

    def read(self, slot: int, offset: int, into: memoryview) -> None:
        torch.frombuffer(into, dtype=torch.uint8).copy_(self._bytes[slot, offset : offset + len(into)])

    def write(self, slot: int, offset: int, data: memoryview) -> None:
        self._bytes[slot, offset : offset + len(data)].copy_(torch.frombuffer(data, dtype=torch.uint8))
