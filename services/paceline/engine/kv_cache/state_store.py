"""The tensors of the recurrent layers' states and logs. ``states`` assigns their slots."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from paceline.engine.hardware import map_huge_pages
from paceline.engine.kv_cache.states import LOG_ROWS, StateCapacity

STRIP = 32  # the kernels store a head's matrix in strips of this many columns
_LINE_FLOATS = 16


@dataclass(frozen=True, slots=True)
class RecurrentShape:
    """The sizes of one recurrent layer. Its repr is hashed into the keys of stored prefixes, so do not rename anything.

    The layer begins with a causal convolution of each channel. With heads, the channels are the queries, keys and
    values of a Gated DeltaNet. Without, the layer is LFM2's gated convolution.
    """

    channels: int
    taps: int
    key_heads: int = 0
    value_heads: int = 0
    key_dim: int = 0
    value_dim: int = 0

    @property
    def outputs(self) -> int:
        return self.value_heads * self.value_dim or self.channels

    @property
    def logged_inputs(self) -> int:
        """The leading inputs, on which the state depends."""
        return self.channels + 2 * self.value_heads if self.value_heads else 3 * self.channels

    @property
    def inputs(self) -> int:
        """Per row. With heads: channels, update strengths, decays, output gates. Without: two gates, then channels."""
        return self.logged_inputs + self.value_heads * self.value_dim

    @property
    def matrix_floats(self) -> int:
        return self.value_heads * self.key_dim * -(-self.value_dim // STRIP) * STRIP

    @property
    def state_floats(self) -> int:
        """The heads' matrices, then the convolution's last inputs, padded to whole cache lines."""
        return -(-(self.matrix_floats + (self.taps - 1) * self.channels) // _LINE_FLOATS) * _LINE_FLOATS


def state_bytes(shapes: Sequence[RecurrentShape]) -> int:
    return sum(shape.state_floats for shape in shapes) * torch.float32.itemsize


def session_bytes(shapes: Sequence[RecurrentShape], item_bytes: int) -> int:
    """The size of a session's two states and their logs."""
    return 2 * (state_bytes(shapes) + LOG_ROWS * sum(shape.logged_inputs for shape in shapes) * item_bytes)


class StateStore:
    """States are float32 whatever the model's dtype, since a rounding error would never leave them.

    Attributes:
        states: for each recurrent layer, [slots, state_floats].
        logs: for each recurrent layer, [logged slots, LOG_ROWS, logged_inputs].
    """

    def __init__(
        self, shapes: Sequence[RecurrentShape], capacity: StateCapacity, *, dtype: torch.dtype, device: torch.device
    ) -> None:
        state_sizes = [shape.state_floats for shape in shapes]
        row_sizes = [shape.logged_inputs for shape in shapes]
        # A slot is contiguous, so that it is copied at once. So is a row of its log, of which most stay untouched.
        self._states = _zeros((capacity.slots, sum(state_sizes)), torch.float32, device)
        self._logs = _zeros((capacity.logged_slots, LOG_ROWS, sum(row_sizes)), dtype, device)
        self.states = torch.split(self._states, state_sizes, 1)
        self.logs = torch.split(self._logs, row_sizes, 2)
        self.slot_bytes = state_bytes(shapes)

    @property
    def nbytes(self) -> int:
        return self._states.nbytes + self._logs.nbytes

    def read(self, slot: int, offset: int, into: memoryview) -> None:
        torch.frombuffer(into, dtype=torch.uint8).copy_(self._bytes(slot, offset, len(into)))

    def write(self, slot: int, offset: int, data: memoryview) -> None:
        source = np.frombuffer(data, np.uint8).copy()  # torch warns about read-only buffers
        self._bytes(slot, offset, len(data)).copy_(torch.from_numpy(source))

    def _bytes(self, slot: int, offset: int, count: int) -> Tensor:
        return self._states[slot].view(torch.uint8)[offset : offset + count]


def _zeros(shape: tuple[int, ...], dtype: torch.dtype, device: torch.device) -> Tensor:
    if device.type != "cpu":
        return torch.zeros(shape, dtype=dtype, device=device)
    return torch.frombuffer(map_huge_pages(math.prod(shape) * dtype.itemsize), dtype=dtype).view(shape)
