"""Linear layers in torch, made batch-invariant by multiplying a fixed number of rows at a time.

Matmuls with different row counts may round a row differently. With one row count they do not, whatever the row's index
and neighbours; this is checked at every load. On a CPU the weights are also packed for that row count, which is faster.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import torch
from torch import Tensor
from torch.nn import functional

from paceline.engine.layers.linear import ROW_TILE, Linear, LinearOptions, Linears
from paceline.engine.layers.matrix import Matrix, row_chunks
from paceline.engine.layers.quantisation import Scheme, WeightFormat

_CACHE_LINE_BYTES = 64
_GPU_ROW_TILE = 64


class TorchLinear(Linear):
    """Multiplies all rows at once, so it is not batch-invariant. A packed layer keeps no reference to ``weight``."""

    def __init__(self, weight: Tensor, bias: Tensor | None, *, packed: bool, row_tile: int = ROW_TILE) -> None:
        super().__init__(*weight.shape)
        self.row_tile = row_tile
        self._matmul = _packed_matmul if packed else functional.linear
        # Plain attributes: oneDNN's opaque tensors cannot be buffers, and inference needs no parameters.
        self._weight = _pack(weight.detach(), row_tile) if packed else weight.detach().contiguous()
        self._bias = None if bias is None else bias.detach()

    def forward(self, rows: Tensor) -> Tensor:
        flat = rows.reshape(-1, self.in_features).contiguous()
        return self._matmul(flat, self._weight, self._bias).view(*rows.shape[:-1], self.out_features)


class TiledLinear(TorchLinear):
    """Multiplies exactly ``row_tile`` rows at a time. The row count must be a multiple of it."""

    def __init__(self, weight: Tensor, bias: Tensor | None, *, row_tile: int, packed: bool) -> None:
        super().__init__(weight, bias, packed=packed, row_tile=row_tile)
        if not packed:
            self._weight = _aligned(self._weight)

    def forward(self, rows: Tensor) -> Tensor:
        flat = rows.reshape(-1, self.in_features).contiguous()
        assert flat.shape[0] % self.row_tile == 0, f"{flat.shape[0]} rows are no multiple of {self.row_tile}"
        if flat.shape[0] == self.row_tile:
            out = self._matmul(_aligned(flat), self._weight, self._bias)
        else:
            tiles = torch.split(flat, self.row_tile)
            out = torch.cat([self._matmul(_aligned(tile), self._weight, self._bias) for tile in tiles])
        return out.view(*rows.shape[:-1], self.out_features)


def torch_linears(dtype: torch.dtype, device: torch.device, options: LinearOptions) -> Linears:
    on_cpu = device.type == "cpu"
    layer: Callable[[Tensor, Tensor | None], Linear]
    if options.deterministic:
        row_tile = options.row_tile or (ROW_TILE if on_cpu else _GPU_ROW_TILE)
        packed = on_cpu and packing_works(dtype, row_tile)
        if on_cpu and not packed and dtype.itemsize < 4:
            row_tile = options.min_row_tile  # torch multiplies such rows one by one, so padding would not be free
        name, layer = "packed" if packed else "plain", partial(TiledLinear, row_tile=row_tile, packed=packed)
    else:
        name, row_tile, layer = "free", 1, partial(TorchLinear, packed=on_cpu and packing_works(dtype, ROW_TILE))

    def make(matrix: Matrix, bias: Tensor | None) -> Linear:
        return layer(matrix.dense(), bias)

    return simulate_quantisation(Linears(name, row_tile, make, make, make), options.scheme)


def simulate_quantisation(linears: Linears, scheme: Scheme | None) -> Linears:
    """Quantise weights and convert them back to their dtype, for matmuls that cannot read integers."""
    if scheme is None:
        return linears

    def make(weight_format: WeightFormat, matrix: Matrix, bias: Tensor | None) -> Linear:
        dtype = matrix.parts[0].dtype
        chunks = [matrix.quantised(weight_format, *rows).dequantised(dtype) for rows in row_chunks(*matrix.shape)]
        return linears.make(Matrix((torch.cat(chunks),)), bias)

    make_layer, make_head = partial(make, scheme.layer_format), partial(make, scheme.head_format)
    return replace(linears, make_layer=make_layer, make_head=make_head, quantises=True)


def packing_works(dtype: torch.dtype, row_tile: int) -> bool:
    """Whether oneDNN's packed matmul, a private torch API, runs here, is correct and ignores a row's index."""
    generator = torch.Generator().manual_seed(1)
    weight = torch.randn(48, 64, generator=generator).to(dtype)
    rows = torch.randn(row_tile, 64, generator=generator).to(dtype)
    try:
        packed = _pack(weight, row_tile)
        out = _packed_matmul(rows, packed, None)
        flipped = _packed_matmul(rows.flip(0), packed, None)
    except AttributeError, RuntimeError:  # the operators are missing or changed, or the CPU lacks the instructions
        return False
    close = torch.allclose(out.float(), functional.linear(rows.float(), weight.float()), rtol=0.02, atol=0.3)
    return close and torch.equal(flipped.flip(0), out)


def _aligned(tensor: Tensor) -> Tensor:
    """Copy a tensor unless it starts on a cache line.

    BLAS libraries peel off unaligned elements, which changes the reduction order. A row's result would then depend on
    its address in the batch or in a memory-mapped file, as it does for one-row matmuls in float32.
    """
    return tensor if tensor.data_ptr() % _CACHE_LINE_BYTES == 0 else tensor.clone()


def _pack(weight: Tensor, row_tile: int) -> Tensor:
    packed: Tensor = torch.ops.mkldnn._reorder_linear_weight(weight.contiguous(), row_tile)  # noqa: SLF001
    return packed


def _packed_matmul(rows: Tensor, packed: Tensor, bias: Tensor | None) -> Tensor:
    out: Tensor = torch.ops.mkldnn._linear_pointwise(rows, packed, bias, "none", [], "")  # noqa: SLF001
    return out
