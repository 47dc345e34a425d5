"""Weight matrices that stay in their files until they are used, and are then read a few rows at a time.

Loading therefore needs little more memory than the packed weights, and reads nothing if those are cached.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import groupby
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from paceline.engine.layers.block_formats import BlockFormat
from paceline.engine.layers.quantisation import Quantised, WeightFormat, quantise

_CHUNK_ELEMENTS = 1 << 19  # a chunk's float32 temporaries fit the CPU caches


def row_chunks(
    outputs: int, inputs: int, multiple: int = 1, elements: int = _CHUNK_ELEMENTS
) -> Iterator[tuple[int, int]]:
    """Yield the start and end of row ranges that are small enough to convert at once."""
    step = max(1, elements // (inputs * multiple)) * multiple
    return ((start, min(start + step, outputs)) for start in range(0, outputs, step))


class StoredMatrix:
    """Stands in for the weight of an ``nn.Linear`` or ``nn.Embedding``. Each torch operation on it reads it anew.

    Args:
        read_rows: maps a range of rows as they are stored: floating-point numbers, or the bytes of ``block_format``.
        gather_rows: reads the rows with the given indices. Without it, an embedding lookup maps the whole matrix.
    """

    device = torch.device("cpu")

    def __init__(
        self,
        shape: Sequence[int],
        dtype: torch.dtype,
        read_rows: Callable[[int, int], Tensor],
        block_format: BlockFormat | None = None,
        gather_rows: Callable[[Tensor], Tensor] | None = None,
    ) -> None:
        self.shape = torch.Size(shape)
        self.dtype = dtype
        self.read_rows = read_rows
        self.block_format = block_format
        self._gather_rows = gather_rows

    def install(self, module: nn.Module) -> None:
        """Replace the module's weight."""
        del module.weight
        object.__setattr__(module, "weight", self)

    def dense(self, start: int = 0, stop: int | None = None) -> Tensor:
        stop = self.shape[0] if stop is None else stop
        if self.block_format is None:
            return self._convert(self.read_rows(start, stop))
        out = torch.empty(stop - start, self.shape[1], dtype=self.dtype)
        for begin, end in row_chunks(*out.shape):
            out[begin:end] = self._convert(self.read_rows(start + begin, start + end))
        return out

    def select_rows(self, rows: Tensor) -> StoredMatrix:
        def read_rows(start: int, stop: int) -> Tensor:
            return self.read_rows(0, self.shape[0]).index_select(0, rows[start:stop])

        return StoredMatrix((len(rows), self.shape[1]), self.dtype, read_rows, self.block_format)

    def _convert(self, rows: Tensor) -> Tensor:
        if self.block_format is None:
            return rows.to(self.dtype)
        return self.block_format.decode(rows).dequantised(self.dtype)

    @cached_property
    def _table(self) -> Tensor:
        return self.read_rows(0, self.shape[0])

    def gather(self, indices: Tensor) -> Tensor:
        """Return some rows as they are stored."""
        return self._gather_rows(indices) if self._gather_rows else self._table.index_select(0, indices)

    def _look_up(self, ids: Tensor) -> Tensor:
        return self._convert(self.gather(ids.flatten())).view(*ids.shape, -1)

    def _multiply(self, rows: Tensor, bias: Tensor | None) -> Tensor:
        """A linear layer in float32, because torch's bfloat16 matmul is very slow without instructions for it."""
        wide, chunks = rows.float(), row_chunks(self.shape[0], self.shape[1])
        out = torch.cat([functional.linear(wide, self.dense(start, stop).float()) for start, stop in chunks], -1)
        return (out if bias is None else out + bias).to(rows.dtype)

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], _types: object, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        if function is functional.embedding:
            ids, table = args[:2]
            return cls._look_up(table, ids)
        if function is functional.linear and len(args) == 3 and args[0].dtype == torch.bfloat16:
            rows, weight, bias = args
            return cls._multiply(weight, rows, bias)
        return function(*(arg.dense() if isinstance(arg, cls) else arg for arg in args), **(kwargs or {}))


Weight = Tensor | StoredMatrix


@dataclass(frozen=True, slots=True)
class Matrix:
    """The weights [out, in] of one or more linear layers that share an input."""

    parts: tuple[Weight, ...]
    name: str = ""  # unique within a model; empty if the matrix is not one of its own

    @property
    def shape(self) -> tuple[int, int]:
        return sum(part.shape[0] for part in self.parts), self.parts[0].shape[1]

    @property
    def block_format(self) -> BlockFormat | None:
        """The format that all parts are stored in, if there is one."""
        formats = set(map(_block_format, self.parts))
        return formats.pop() if len(formats) == 1 else None

    def split_by_format(self) -> list[Matrix]:
        runs = [tuple(parts) for _, parts in groupby(self.parts, _block_format)]
        return [Matrix(parts, self.name and f"{self.name}/{index}") for index, parts in enumerate(runs)]

    def dense(self, start: int = 0, stop: int | None = None) -> Tensor:
        return _concatenate(
            [
                part.dense(begin, end) if isinstance(part, StoredMatrix) else part.detach()[begin:end]
                for part, begin, end in self._ranges(start, self.shape[0] if stop is None else stop)
            ]
        )

    def quantised(self, target: WeightFormat, start: int, stop: int) -> Quantised:
        """Return some rows in a format: as they are stored if possible, and otherwise rounded to it."""
        stored = self.block_format
        if stored is None or stored != target:
            return quantise(self.dense(start, stop), target)
        return stored.decode(self.stored_rows(start, stop))

    def stored_rows(self, start: int, stop: int) -> Tensor:
        """Return the bytes of some rows of a matrix that has a ``block_format``."""
        ranges = self._ranges(start, stop)
        return _concatenate([part.read_rows(*rows) for part, *rows in ranges if isinstance(part, StoredMatrix)])

    def _ranges(self, start: int, stop: int) -> Iterator[tuple[Weight, int, int]]:
        for part in self.parts:
            rows = part.shape[0]
            if start < rows and stop > 0:
                yield part, max(start, 0), min(stop, rows)
            start, stop = start - rows, stop - rows


def _block_format(weight: Weight) -> BlockFormat | None:
    return weight.block_format if isinstance(weight, StoredMatrix) else None


def _concatenate(tensors: list[Tensor]) -> Tensor:
    return tensors[0] if len(tensors) == 1 else torch.cat(tensors)
