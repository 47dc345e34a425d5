"""A draft step as one native call, from token ids to sampled tokens, over buffers that are allocated once.

A draft model's forward pass takes a few milliseconds, so building tensors and waking the thread team for each operation
would be a large part of it.
"""

import ctypes
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch

from paceline.engine.backends.cpu.fused import FusedStack, workspace_width
from paceline.engine.backends.cpu.native import DecoderArguments, DraftStepArguments, Kernels, ModelArguments
from paceline.engine.backends.cpu.sampler import LOW_32_BITS
from paceline.engine.backends.cpu.sketch import Sketch
from paceline.engine.batch import RAGGED_PAGES
from paceline.engine.interface import MAX_RUNNERS_UP, DraftSequence
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.kv_cache.store import KVStore

_QUERY_TILE = 8


def _array(element: Any, length: int) -> Any:
    """A ctypes array; its type stubs do not know that tuples and ranges can be assigned to it."""
    return (element * length)()


class DraftBuffers:
    def __init__(
        self, decoders: Sequence[DecoderArguments], vocab_size: int, dtype: torch.dtype, max_rows: int
    ) -> None:
        self._tokens = _array(ctypes.c_int64, max_rows)
        self._positions = _array(ctypes.c_int64, max_rows)
        self._last_rows = _array(ctypes.c_int64, max_rows)
        self.sampled = _array(ctypes.c_int64, max_rows)
        self.confidences = _array(ctypes.c_double, max_rows)
        self._runners_up = _array(ctypes.c_int64, MAX_RUNNERS_UP * max_rows)
        self._odds = _array(ctypes.c_double, MAX_RUNNERS_UP * max_rows)
        self._tiles = _array(ctypes.c_int64 * 4, max_rows)
        self._noise_keys = _array(ctypes.c_int64 * 4, max_rows)
        self._options = _array(ctypes.c_double * 4, max_rows)
        self._pages = _array(ctypes.c_int64, 0)
        layer = decoders[0]
        rotary_width = max(decoder.rotary_offset + decoder.attention.key_dim for decoder in decoders)
        widths = {
            "states": layer.width,
            "cos": rotary_width,
            "sin": rotary_width,
            "workspace": max(map(workspace_width, decoders)),
            "logits": vocab_size,
        }
        self._activations = {name: torch.empty(max_rows, width, dtype=dtype) for name, width in widths.items()}
        self.logits = self._activations["logits"].unbind()
        self._step = DraftStepArguments(
            tokens=ctypes.addressof(self._tokens),
            positions=ctypes.addressof(self._positions),
            last_rows=ctypes.addressof(self._last_rows),
            noise_keys=ctypes.addressof(self._noise_keys),
            options=ctypes.addressof(self._options),
            sampled=ctypes.addressof(self.sampled),
            confidences=ctypes.addressof(self.confidences),
            runners_up=ctypes.addressof(self._runners_up),
            odds=ctypes.addressof(self._odds),
            **{name: tensor.data_ptr() for name, tensor in self._activations.items()},
        )
        self._step.attention.tiles = ctypes.addressof(self._tiles)
        self._step.attention.threads = torch.get_num_threads()
        self.address = ctypes.addressof(self._step)

    def fill(self, sequences: Sequence[DraftSequence], table: BlockTable, *, blocks: bool = False) -> None:
        """Lay out the pending tokens. With ``blocks`` they are an anchor and masks, which all attend to each other."""
        num_rows = num_tiles = 0
        pages: list[int] = []
        for index, sequence in enumerate(sequences):
            holding, sampling = table.session_pages(sequence.session_id), sequence.sampling
            start, count = sequence.start, len(sequence.pending)
            assert start + count <= holding.reserved, sequence  # the kernels check no bounds
            tile = count if blocks else _QUERY_TILE
            for offset in range(0, count, tile):
                self._tiles[num_tiles] = num_rows + offset, min(tile, count - offset), start + offset, len(pages)
                num_tiles += 1
            self._tokens[num_rows : num_rows + count] = sequence.pending
            self._positions[num_rows : num_rows + count] = range(start, start + count)
            num_rows += count
            self._last_rows[index] = num_rows - 1
            output_position = start + (1 if blocks else count) - sequence.prompt_len
            seed = sampling.seed
            self._noise_keys[index] = seed & LOW_32_BITS, seed >> 32, output_position, sequence.choice
            self._options[index] = sampling.temperature, sampling.top_k, sampling.top_p, sampling.min_p
            pages += holding.pages
            pages += [0] * (-len(pages) % RAGGED_PAGES)
        if len(pages) > len(self._pages):
            self._pages = _array(ctypes.c_int64, 2 * len(pages))
            self._step.attention.pages = ctypes.addressof(self._pages)
        self._pages[: len(pages)] = pages
        self._step.num_runners_up = max(sequence.num_runners_up for sequence in sequences)
        assert self._step.num_runners_up <= MAX_RUNNERS_UP
        self._step.rows = num_rows
        self._step.sequences = len(sequences)
        self._step.attention.count = num_tiles

    def runners_up(self, index: int, count: int) -> tuple[tuple[int, float], ...]:
        start = index * self._step.num_runners_up
        return tuple(zip(self._runners_up[start : start + count], self._odds[start : start + count], strict=True))


@dataclass(frozen=True, slots=True)
class StepContext:
    """The layers, the KV cache and the buffers of a model's fused steps."""

    stack: FusedStack
    table: BlockTable
    store: KVStore
    buffers: DraftBuffers

    def begin(self, sequences: Sequence[DraftSequence]) -> None:
        """Lay out the pending tokens, and count them as cached."""
        self.buffers.fill(sequences, self.table)
        for sequence in sequences:
            end = sequence.start + len(sequence.pending)
            self.table.check_writable(sequence.session_id, sequence.start, end)
            self.table.session_pages(sequence.session_id).length = end
        self.stack.bind(self.store)


class NativeDraftStepper:
    """Implements ``DraftStepper``."""

    def __init__(self, model: ModelArguments, kernels: Kernels, context: StepContext, sketch: Sketch | None) -> None:
        self._model = model
        self._kernels = kernels
        self._context = context
        self._sketch = sketch

    def run_consecutively(self, steps: Callable[[], None]) -> None:
        self._kernels.team.hold(steps)

    def step(self, sequences: Sequence[DraftSequence]) -> float:
        started, buffers = time.perf_counter(), self._context.buffers
        assert all(max(sequence.pending) < self._model.vocab for sequence in sequences), sequences
        self._context.begin(sequences)
        needs_all_logits = any(sequence.needs_all_logits for sequence in sequences)
        self._model.sketch = None if self._sketch is None or needs_all_logits else self._sketch.address
        self._kernels.draft_step(ctypes.addressof(self._model), buffers.address)
        for index, sequence in enumerate(sequences):
            sequence.sampled, sequence.confidence = buffers.sampled[index], buffers.confidences[index]
            sequence.logits = buffers.logits[index]
            if sequence.num_runners_up:
                sequence.runners_up = buffers.runners_up(index, sequence.num_runners_up)
        return time.perf_counter() - started
