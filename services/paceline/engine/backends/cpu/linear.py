"""A linear layer on the CPU kernels. It is batch-invariant for any number of rows, so it needs no row tiles."""

import ctypes
from itertools import pairwise

import torch
from torch import Tensor

from paceline.common.types.errors import Described, InvalidRequest
from paceline.engine.backends.cpu.native import Kernels, LinearArguments
from paceline.engine.backends.cpu.packing import PANEL, PackedLayout, arena
from paceline.engine.backends.cpu.shortlist import shortlisted_logits
from paceline.engine.backends.cpu.sketch import Sketch, is_worth_sketching
from paceline.engine.layers.block_formats import BlockFormat
from paceline.engine.layers.linear import DraftHead, Linear, PackedCache
from paceline.engine.layers.matrix import Matrix, StoredMatrix
from paceline.engine.layers.quantisation import WeightFormat, round_activations

_CHECK_ROWS = 5  # a full register tile and a remainder
_CHECK_TOLERANCE = 2**-7  # of an output; one rounding to bfloat16 is half of that
_CHECK_SUM_TOLERANCE = 1e-4  # of the sum of its terms' magnitudes


class NativeLinear(Linear):
    """Packs ``weight``, and keeps the original as ``stored`` only if that takes no memory.

    Args:
        quantise_to: the format to round the weights to. By default they keep the format that they are stored in.
        cache: provides or receives the packed weights of a named matrix.
        checked: the shapes and formats whose matmul has been checked, shared by a model's layers.
        temporary: expand the weights, and keep them out of the arena, where they would never be freed.

    Raises InvalidRequest if a quantised matmul does not compute what its weights imply.
    """

    def __init__(
        self,
        weight: Tensor | Matrix,
        bias: Tensor | None,
        *,
        kernels: Kernels,
        quantise_to: WeightFormat | None = None,
        cache: PackedCache | None = None,
        checked: set[PackedLayout] | None = None,
        temporary: bool = False,
    ) -> None:
        matrix = weight if isinstance(weight, Matrix) else Matrix((weight,))
        super().__init__(*matrix.shape)
        self.stored = matrix if all(isinstance(part, StoredMatrix) for part in matrix.parts) else None
        self._kernels = kernels
        self._checked = set() if checked is None else checked
        self._bias = None if bias is None else bias.detach().contiguous()
        self._packed: list[Tensor] = []
        self._chain: list[LinearArguments] = []  # one per run of outputs in the same format
        first_output = 0
        for part in [matrix] if quantise_to or temporary else matrix.split_by_format():
            weight_format = None if temporary else quantise_to or part.block_format
            layout = PackedLayout(*part.shape, kernels.dtype, weight_format, kernels.pairs_int8)
            self._packed.append(self._load(part, layout, cache, temporary=temporary))
            bias_address = None if self._bias is None else self._bias[first_output:].data_ptr()
            self._chain.append(layout.arguments(self._packed[-1].data_ptr(), bias_address))
            first_output += layout.outputs
        for arguments, following in pairwise(self._chain):
            arguments.next = ctypes.addressof(following)
        self.arguments = self._chain[0]

    def _load(self, matrix: Matrix, layout: PackedLayout, cache: PackedCache | None, *, temporary: bool) -> Tensor:
        cached = None if cache is None else cache.get(matrix.name)
        if cached is not None and len(cached) == layout.num_bytes:
            return cached
        packed = torch.empty(layout.num_bytes, dtype=torch.uint8) if temporary else arena.allocate(layout.num_bytes)
        layout.pack(matrix, packed, self._kernels)
        if layout not in self._checked:
            check_quantised_matmul(self._kernels, matrix, layout, packed)
            self._checked.add(layout)
        if cache is not None:
            cache.put(matrix.name, packed)
        return packed

    def forward(self, rows: Tensor) -> Tensor:
        flat = rows.reshape(-1, self.in_features).contiguous()
        return self.forward_add(flat, None).view(*rows.shape[:-1], self.out_features)

    def forward_add(self, rows: Tensor, residual: Tensor | None) -> Tensor:
        out = rows.new_empty(rows.shape[0], self.out_features)
        self._kernels.matmul(rows, self.arguments, residual, out)
        return out

    def sketch(self, weight: Matrix) -> Sketch | None:
        """Return None if a shortlist would not make this LM head faster, or cannot stand in for it."""
        is_plain = self._bias is None and len(self._chain) == 1
        return Sketch(weight, self._kernels) if is_plain and is_worth_sketching(weight) else None

    def draft_head(self, weight: Matrix) -> DraftHead:
        if (sketch := self.sketch(weight)) is None:
            return super().draft_head(weight)
        # Through ``self``, which keeps the packed weights alive.
        return lambda hidden, rows: shortlisted_logits(self._kernels, sketch, self.arguments, hidden, rows)


def check_quantised_matmul(kernels: Kernels, matrix: Matrix, layout: PackedLayout, packed: Tensor) -> None:
    """Compare the last outputs with torch's product of the same quantised operands.

    The format's own error is on both sides, so any difference is a fault of the packing or the kernel.
    """
    if layout.format is None:
        return
    rows = torch.randn(_CHECK_ROWS, layout.inputs, generator=torch.Generator().manual_seed(1)).to(kernels.dtype)
    out, arguments = rows.new_empty(_CHECK_ROWS, layout.outputs), layout.arguments(packed.data_ptr())
    kernels.matmul(rows, arguments, None, out)
    start = max(0, layout.outputs - PANEL)
    weights = matrix.quantised(layout.format, start, layout.outputs).dequantised(torch.float32).t()
    rounded = round_activations(rows, layout.format.group_size) if isinstance(layout.format, BlockFormat) else rows
    expected = rounded.float() @ weights
    allowed = _CHECK_TOLERANCE * expected.abs() + _CHECK_SUM_TOLERANCE * (rounded.float().abs() @ weights.abs())
    if bool((~((out[:, start:] - expected).abs() <= allowed) & expected.isfinite()).any()):
        raise InvalidRequest(
            "model",
            expected=f"a quantised matmul kernel that agrees with torch for {matrix.name or 'a matrix'}",
            got=Described(f"other results from the variant {kernels.variant.name}"),
            hint="this is a fault in Paceline, not in the model; PACELINE_KERNELS=torch disables the CPU kernels",
        )
