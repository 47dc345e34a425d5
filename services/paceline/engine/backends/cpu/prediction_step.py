"""The layer of an MTP head as one native call. An engine's general step would take half as long again."""

import ctypes
from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.engine.backends.cpu.draft_step import StepContext
from paceline.engine.backends.cpu.expansion import expand_rows
from paceline.engine.backends.cpu.fused import FusedNorm
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.native import Kernels, LinearArguments, ModelArguments, NormArguments
from paceline.engine.backends.interface import PredictionInput
from paceline.engine.interface import DraftSequence
from paceline.engine.layers.matrix import StoredMatrix


class _InputArguments(ctypes.Structure):
    """``PredictionInput`` of draft.cpp."""

    _fields_ = [("embedding_norm", NormArguments), ("hidden_norm", NormArguments), ("projection", LinearArguments)]


class NativePredictionStep:
    """Implements ``PredictionStep``."""

    def __init__(self, model: ModelArguments, kernels: Kernels, context: StepContext, parts: PredictionInput) -> None:
        assert isinstance(parts.projection, NativeLinear), parts.projection
        self._model = model
        self._kernels = kernels
        self._context = context
        self._parts = parts
        self._norms = [FusedNorm(norm, kernels) for norm in parts.norms]
        self._input = _InputArguments(*(norm.arguments for norm in self._norms), parts.projection.arguments)

    def __call__(self, sequences: Sequence[DraftSequence], hidden: Tensor) -> Tensor:
        embedded = self._embed(torch.tensor([token for sequence in sequences for token in sequence.pending]))
        assert (hidden.shape, hidden.dtype) == (embedded.shape, self._kernels.dtype)  # the kernel checks no bounds
        hidden = hidden.contiguous()
        out = hidden.new_empty(len(sequences), hidden.shape[1])
        self._context.begin(sequences)
        self._kernels.draft_prediction(
            ctypes.addressof(self._model),
            ctypes.addressof(self._input),
            self._context.buffers.address,
            embedded.data_ptr(),
            hidden.data_ptr(),
            out.data_ptr(),
        )
        return out

    def _embed(self, tokens: Tensor) -> Tensor:
        table = self._parts.embedding
        if isinstance(table, StoredMatrix):
            return expand_rows(self._kernels, table.gather(tokens), table.block_format)
        return expand_rows(self._kernels, table[tokens], None)
