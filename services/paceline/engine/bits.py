"""The storage format of hidden states."""

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor


def bf16_bits(states: Tensor) -> NDArray[np.uint16]:
    """Return the bfloat16 bit patterns. Other dtypes are rounded; a contiguous bfloat16 CPU tensor is not copied."""
    array: NDArray[Any] = states.to("cpu", torch.bfloat16).contiguous().view(torch.int16).numpy()
    return array.view(np.uint16)
