"""Copies to a device that do not make the host wait for it."""

from collections.abc import Sequence

import numpy as np
import torch
from torch import Tensor


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Enqueue a copy of a CPU tensor. An ordinary copy to a GPU first waits for all the work enqueued before it."""
    return (tensor.pin_memory() if device.type == "cuda" else tensor).to(device, non_blocking=True)


def index_tensor(values: Sequence[int] | Sequence[Sequence[int]], device: torch.device) -> Tensor:
    """Create an int64 tensor on a device, as ``upload`` does."""
    tensor = torch.tensor(np.array(values, np.int64))  # NumPy converts a long page table faster than torch does
    return tensor if device.type == "cpu" else upload(tensor, device)
