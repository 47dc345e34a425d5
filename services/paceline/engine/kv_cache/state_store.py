"""The tensors of the recurrent layers' states and logs. ``states`` assigns their slots."""

from collections.abc import Sequence

import torch

from paceline.engine.kv_cache.shapes import RecurrentShape
from paceline.engine.kv_cache.slot_memory import SlotMemory, lazy_zeros
from paceline.engine.kv_cache.states import LOG_ROWS, StateCapacity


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
        self._states = lazy_zeros((capacity.slots, sum(state_sizes)), torch.float32, device)
        self._logs = lazy_zeros((capacity.logged_slots, LOG_ROWS, sum(row_sizes)), dtype, device)
        self.states = torch.split(self._states, state_sizes, 1)
        self.logs = torch.split(self._logs, row_sizes, 2)
        self.memory = SlotMemory(self._states)

    @property
    def nbytes(self) -> int:
        return self._states.nbytes + self._logs.nbytes
