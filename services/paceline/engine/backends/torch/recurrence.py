"""Recurrent layers in torch, one row at a time, for backends that have no kernel for them."""

from torch import Tensor
from torch.nn import functional

from paceline.engine.batch import Batch
from paceline.engine.kv_cache.state_store import StateStore
from paceline.engine.kv_cache.states import StateUpdate
from paceline.engine.layers.attention import AttentionBackend
from paceline.engine.layers.recurrent import RecurrenceBackend, RecurrentLayer


def with_recurrence(attention: AttentionBackend, batch: Batch, store: StateStore) -> AttentionBackend:
    return attention if isinstance(attention, RecurrenceBackend) else _TorchRecurrence(attention, batch, store)


class _TorchRecurrence:
    def __init__(self, attention: AttentionBackend, batch: Batch, store: StateStore) -> None:
        self.attend = attention.attend
        self._batch = batch
        self._store = store

    def recur(self, layer: RecurrentLayer, inputs: Tensor) -> Tensor:
        out = inputs.new_zeros(len(inputs), layer.shape.outputs)
        for first_row, num_rows, update in self._batch.states:
            rows = slice(first_row, first_row + num_rows)
            self._recur_slice(layer, update, inputs[rows], out[rows])
        return out

    def _recur_slice(self, layer: RecurrentLayer, update: StateUpdate, inputs: Tensor, out: Tensor) -> None:
        shape, num_replayed = layer.shape, update.num_replayed
        states, logs = self._store.states[layer.index], self._store.logs[layer.index]
        logged = logs[update.source, :num_replayed] if num_replayed else logs[0, :0]  # a checkpoint has no log
        replayed = functional.pad(logged, (0, shape.inputs - shape.logged_inputs))
        state = states[update.source].clone()
        for index, row in enumerate([*replayed, *inputs]):
            output = layer.advance(state, row)
            if index >= num_replayed:
                out[index - num_replayed] = output
            for stop in update.stops:
                if stop.num_rows == index + 1:
                    states[stop.slot] = state
        target = update.stops[-1]
        drafts = inputs[target.num_rows - num_replayed :]
        logs[target.slot, : len(drafts)] = drafts[:, : shape.logged_inputs]
