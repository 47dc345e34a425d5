"""Describes recurrent layers, and the states of a step, to the CPU kernels (kernels/recurrent.cpp)."""

from collections.abc import Sequence

from torch import Tensor

from paceline.engine.backends.cpu.native import RecurrenceArguments
from paceline.engine.batch import StateRows
from paceline.engine.kv_cache.state_store import StateStore
from paceline.engine.kv_cache.states import MAX_STOPS
from paceline.engine.layers.recurrent import RecurrentLayer
from paceline.engine.transfer import index_tensor


def recurrence_arguments(layer: RecurrentLayer) -> RecurrenceArguments:
    """The result points into ``recurrence_weights``. ``bind_states`` must be called before use."""
    shape = layer.shape
    arguments = RecurrenceArguments(
        channels=shape.channels,
        taps=shape.taps,
        key_heads=shape.key_heads,
        value_heads=shape.value_heads,
        key_dim=shape.key_dim,
        value_dim=shape.value_dim,
        inputs=shape.inputs,
        logged_inputs=shape.logged_inputs,
        outputs=shape.outputs,
        matrix_floats=shape.matrix_floats,
        eps=layer.delta.eps if layer.delta else 0.0,
        tiled_heads=layer.has_tiled_heads,
    )
    for name, weight in recurrence_weights(layer).items():
        setattr(arguments, name, weight.data_ptr())
    return arguments


def recurrence_weights(layer: RecurrentLayer) -> dict[str, Tensor]:
    weights = {"weights": layer.taps, "bias": layer.bias}
    if (delta := layer.delta) is not None:
        weights |= {"decay_rates": delta.decay_rates, "decay_biases": delta.decay_biases, "norm": delta.norm}
    return weights


def bind_states(arguments: RecurrenceArguments, store: StateStore, index: int) -> None:
    """Point the arguments at a recurrent layer's states and logs."""
    states, logs = store.states[index], store.logs[index]
    arguments.states = states.data_ptr()
    arguments.state_stride = states.stride(0)
    arguments.logs = logs.data_ptr()
    arguments.log_stride = logs.stride(0)
    arguments.log_row_stride = logs.stride(1)


def state_rows_tensor(states: Sequence[StateRows], like: Tensor) -> Tensor:
    """Return an array of ``StateRows`` of kernels.h."""
    entries = []
    for first_row, num_rows, update in states:
        stops = [value for stop in update.stops for value in stop]
        padding = [0] * (2 * MAX_STOPS - len(stops))
        entries.append([first_row, num_rows, update.source, update.num_replayed, len(update.stops), *stops, *padding])
    return index_tensor(entries, like.device)
