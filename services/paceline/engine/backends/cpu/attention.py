"""Paged attention on the CPU kernels (kernels/attention.cpp), which read the KV pages in place."""

import ctypes
from typing import Any

import torch
from torch import Tensor, nn

from paceline.engine.backends.cpu.native import (
    InputArguments,
    Kernels,
    LayerArguments,
    RecurrenceArguments,
    StepArguments,
)
from paceline.engine.backends.cpu.recurrence import bind_states, recurrence_arguments, state_rows_tensor
from paceline.engine.batch import Batch
from paceline.engine.kv_cache.shapes import LayerShape
from paceline.engine.kv_cache.store import KVStore
from paceline.engine.layers.recurrent import RecurrentLayer


class NativeAttention:
    """Implements ``AttentionBackend`` and ``RecurrenceBackend`` for one step."""

    def __init__(self, kernels: Kernels, batch: Batch, store: KVStore) -> None:
        assert batch.ragged is not None
        self._attend = kernels.attend
        self._recur = kernels.recur
        self._batch = batch  # keeps alive the tensors that ``_step`` points into
        self.store = store
        ragged = batch.ragged
        self._step = StepArguments(
            ragged.tiles.data_ptr(), ragged.pages.data_ptr(), len(ragged.tiles), torch.get_num_threads()
        )
        if ragged.window_pages is not None:
            self._step.window_pages = ragged.window_pages.data_ptr()
        if batch.states:
            self._state_rows = state_rows_tensor(batch.states, ragged.tiles)
            self._step.state_rows = self._state_rows.data_ptr()
            self._step.num_state_rows = len(batch.states)
        self.step_address = ctypes.addressof(self._step)
        self._padded = batch.input_ids.shape[1] > len(batch.slots)

    def attend(
        self, layer: int, module: nn.Module, query: Tensor, key: Tensor, value: Tensor, **options: Any
    ) -> Tensor:
        del module
        query, key, value = (_dense(tensor) for tensor in (query, key, value))
        heads, rows = query.shape[1], query.shape[2]
        out = self._new_output(rows, heads, self.store.shapes[layer], query)
        inputs = InputArguments(
            query.data_ptr(), key.data_ptr(), value.data_ptr(),
            query.stride(2), query.stride(1), key.stride(2), key.stride(1), value.stride(2), value.stride(1),
            None, None, None, out.data_ptr(),
        )  # fmt: skip
        arguments = layer_arguments(self.store.shapes[layer], heads, options)
        if (sinks := options.get("s_aux")) is not None:
            sinks = sinks.float()
            arguments.sinks = sinks.data_ptr()
        self._run(layer, arguments, inputs)
        return out.view(1, rows, heads, -1)

    def attend_with_rope(self, layer: int, arguments: LayerArguments, qkv: Tensor, cos: Tensor, sin: Tensor) -> Tensor:
        """Apply RoPE and attention to concatenated queries, keys and values, with any output gates."""
        shape, heads = self.store.shapes[layer], arguments.heads
        out = self._new_output(qkv.shape[0], heads, shape, qkv)
        rotated = torch.empty_like(out)
        dim, width = shape.key_dim, qkv.shape[1]
        head_bytes = dim * qkv.element_size()
        query_parts = 1 + arguments.output_gate
        query = qkv.data_ptr()
        key = query + query_parts * heads * head_bytes
        inputs = InputArguments(
            query, key, key + shape.kv_heads * head_bytes, width, query_parts * dim, width, dim, width, dim,
            cos.data_ptr(), sin.data_ptr(), rotated.data_ptr(), out.data_ptr(),
        )  # fmt: skip
        self._run(layer, arguments, inputs)
        return out

    def recur(self, layer: RecurrentLayer, inputs: Tensor) -> Tensor:
        return self.recur_with(layer.index, recurrence_arguments(layer), inputs)

    def recur_with(self, index: int, arguments: RecurrenceArguments, inputs: Tensor) -> Tensor:
        assert self.store.states is not None
        bind_states(arguments, self.store.states, index)
        out = inputs.new_zeros(len(inputs), arguments.outputs)
        self._recur(ctypes.addressof(arguments), self.step_address, inputs.data_ptr(), out.data_ptr())
        return out

    def _run(self, layer: int, arguments: LayerArguments, inputs: InputArguments) -> None:
        bind_kv(arguments, self.store, layer)
        self._attend(ctypes.addressof(arguments), self.step_address, ctypes.addressof(inputs))

    def _new_output(self, rows: int, heads: int, shape: LayerShape, like: Tensor) -> Tensor:
        make = like.new_zeros if self._padded else like.new_empty
        return make(rows, heads * shape.value_dim)


def layer_arguments(shape: LayerShape, heads: int, options: dict[str, Any]) -> LayerArguments:
    """Describe a layer's attention. ``bind_kv`` must be called before use."""
    scaling, softcap, window = options.get("scaling"), options.get("softcap"), options.get("sliding_window")
    return LayerArguments(
        None, 0, heads, shape.kv_heads, shape.key_dim, shape.value_dim, window or 0,
        shape.key_dim**-0.5 if scaling is None else scaling, softcap or 0.0,
    )  # fmt: skip


def bind_kv(arguments: LayerArguments, store: KVStore, layer: int) -> None:
    """Point the arguments at a layer's pages."""
    keys = store.keys[layer]  # its values follow
    arguments.pages = keys.data_ptr()
    arguments.page_stride = keys.stride(0)
    arguments.has_window_pages = layer in store.windowed_layers


def _dense(tensor: Tensor) -> Tensor:
    """Make the last dimension contiguous; the kernel accepts any other strides."""
    return tensor if tensor.stride(3) == 1 else tensor.contiguous()
