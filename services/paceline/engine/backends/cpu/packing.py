"""Reorders weights into the layouts that the kernels read; see kernels/weights.h and kernels/block_formats.h."""

import mmap
import weakref
from dataclasses import dataclass

import torch
from torch import Tensor

from paceline.engine.backends.cpu.native import Kernels, LinearArguments
from paceline.engine.hardware import map_huge_pages
from paceline.engine.layers.block_formats import FORMATS, BlockFormat, BlockQuantised
from paceline.engine.layers.matrix import Matrix, row_chunks
from paceline.engine.layers.quantisation import PER_OUTPUT_INT8, WeightFormat

PANEL = 32  # outputs read together
_CHUNK_BYTES = 64 << 20
_MAPPED_ELEMENTS = 1 << 25  # of a file's weights at a time, which are resident while a kernel reorders them
_CACHE_LINE_BYTES = 64
_LOW_NIBBLES = 0x0F0F0F0F


class _Arena:
    """A bump allocator that keeps weights contiguous in huge pages."""

    def __init__(self) -> None:
        self._chunk = map_huge_pages(_CHUNK_BYTES)
        self._used_bytes = 0

    def allocate(self, num_bytes: int) -> Tensor:
        if self._used_bytes + num_bytes > len(self._chunk):
            # Each chunk wastes the rest of its last huge page, but pages that are never written cost nothing.
            self._chunk = map_huge_pages(max(_CHUNK_BYTES, num_bytes, min(16 * num_bytes, 16 * _CHUNK_BYTES)))
            self._used_bytes = 0
        start, end = self._used_bytes, self._used_bytes + num_bytes
        view = memoryview(self._chunk)[start:end]  # lives as long as any tensor on it
        weakref.finalize(view, _release_pages, self._chunk, start, end).atexit = False
        self._used_bytes += -(-num_bytes // _CACHE_LINE_BYTES) * _CACHE_LINE_BYTES
        return torch.frombuffer(view, dtype=torch.uint8)


def _release_pages(chunk: mmap.mmap, start: int, end: int) -> None:
    """Free an unloaded model's weights, although others keep their chunk mapped."""
    start += -start % mmap.PAGESIZE
    end -= end % mmap.PAGESIZE
    if start < end:
        chunk.madvise(mmap.MADV_DONTNEED, start, end - start)


arena = _Arena()


@dataclass(frozen=True, slots=True)
class PackedLayout:
    """The bytes of a matrix [outputs, inputs]: its panels, and then the scales of per-output int8."""

    outputs: int
    inputs: int  # even for bfloat16, and a multiple of 4 for per-output int8
    dtype: torch.dtype
    format: WeightFormat | None = None  # None keeps the weights in ``dtype``
    pairs: bool = False  # order per-output int8 for bfloat16 dot-product instructions

    @property
    def num_bytes(self) -> int:
        return self._num_panels * (self._panel_bytes + (2 * PANEL if self.format == PER_OUTPUT_INT8 else 0))

    @property
    def _num_panels(self) -> int:
        return -(-self.outputs // PANEL)

    @property
    def _panel_bytes(self) -> int:
        if not isinstance(self.format, BlockFormat):
            return PANEL * self.inputs * (1 if self.format else self.dtype.itemsize)
        return PANEL * -(-self.inputs // self.format.block_size) * self.format.packed_block_bytes

    def arguments(self, address: int, bias_address: int | None = None) -> LinearArguments:
        """Return the kernels' struct for packed bytes at ``address``, which the caller must keep alive."""
        scales = address + self._num_panels * self._panel_bytes if self.format == PER_OUTPUT_INT8 else None
        number = kernel_number(self.format) if isinstance(self.format, BlockFormat) else 0
        return LinearArguments(address, scales, bias_address, number, self.outputs, None)

    def pack(self, matrix: Matrix, out: Tensor, kernels: Kernels | None = None) -> None:
        """Fill ``out``, uint8 [num_bytes], a few panels at a time. ``kernels`` only make that faster."""
        panels = out[: self._num_panels * self._panel_bytes].view(self._num_panels, -1)
        stored = matrix.block_format
        if kernels is not None and stored is not None and stored == self.format and stored.name in FORMATS:
            _reorder_blocks(kernels, matrix, stored, panels)
            return
        scales = out[panels.numel() :].view(torch.bfloat16)
        for start, stop in row_chunks(self.outputs, self.inputs, PANEL):
            target = panels[start // PANEL : -(-stop // PANEL)]
            if self.format is None:
                _pack_floats(matrix.dense(start, stop), target)
            elif isinstance(quantised := matrix.quantised(self.format, start, stop), BlockQuantised):
                _pack_blocks(quantised, target)
            else:
                integers = _panels(quantised.integers)
                packed = _pack_int8_pairs(integers) if self.pairs else integers.view(torch.uint8).transpose(1, 2)
                target.view(packed.shape).copy_(packed)
                scales[start : start + PANEL * len(target)] = _panels(quantised.scales).flatten()


def _reorder_blocks(kernels: Kernels, matrix: Matrix, block_format: BlockFormat, panels: Tensor) -> None:
    num_blocks = matrix.shape[1] // block_format.block_size
    for start, stop in row_chunks(*matrix.shape, PANEL, _MAPPED_ELEMENTS):
        rows = matrix.stored_rows(start, stop).contiguous()
        assert rows.shape == (stop - start, num_blocks * block_format.gguf_block_bytes)  # the kernel checks no bounds
        kernels.pack_blocks(
            rows.data_ptr(),
            panels[start // PANEL].data_ptr(),
            kernel_number(block_format),
            len(rows),
            num_blocks,
            block_format.gguf_block_bytes,
            panels.shape[1],
            torch.get_num_threads(),
        )


def kernel_number(block_format: BlockFormat) -> int:
    return len(FORMATS) if block_format.is_recoded else 1 + list(FORMATS).index(block_format.name)


def _panels(rows: Tensor) -> Tensor:
    """Reshape [out, ...] to [panels, 32, ...], padding the outputs with zeros."""
    if len(rows) % PANEL:
        rows = torch.cat([rows, rows.new_zeros(-len(rows) % PANEL, *rows.shape[1:])])
    return rows.contiguous().view(-1, PANEL, *rows.shape[1:])


def _pack_floats(rows: Tensor, out: Tensor) -> None:
    """[panels, in, 32] for float32, and [panels, in / 2, 32, 2] for bfloat16: both transpose 32-bit words."""
    panels = _panels(rows)
    if panels.storage_offset() * panels.element_size() % 4:
        panels = panels.clone()
    words = panels.view(torch.int32).transpose(1, 2)
    out.view(torch.int32).view(words.shape).copy_(words)


def _pack_int8_pairs(panels: Tensor) -> Tensor:
    """Sign and 7-bit magnitude: [panels, in / 2, lane, half, 8].

    Bytes are interleaved within 16-byte lanes, so the 32 words of outputs 0 to 15 come from the lanes' first halves.
    """
    signed = panels.abs().view(torch.uint8) | panels.view(torch.uint8) & 0x80
    pairs = signed.view(torch.int16).view(len(panels), 2, 4, 4, -1)  # panel, half, lane, output, pair of inputs
    return pairs.permute(0, 4, 2, 1, 3).contiguous().view(torch.uint8)


def _pack_blocks(weights: BlockQuantised, out: Tensor) -> None:
    block_format, num_blocks = weights.format, weights.scales.shape[1]
    shape = (len(out), PANEL, num_blocks, block_format.groups_per_block, -1)
    quads = _panels(weights.integers).view(torch.int32).view(shape).movedim(1, -1).contiguous()
    fields = [_panels(part).movedim(1, -1) for part in (weights.scales, weights.multipliers) if part is not None]
    if block_format.is_recoded:
        table = torch.tensor([value + 128 for value in block_format.table], dtype=torch.uint8)
        fields.append(table.repeat(len(out), num_blocks, _CACHE_LINE_BYTES // len(table)))
    fields.append(_bit_planes(quads, block_format.bits))
    parts = [field.contiguous().view(torch.uint8).flatten(2) for field in fields]
    torch.cat(parts, 2, out=out.view(len(out), num_blocks, -1))


def _bit_planes(quads: Tensor, bits: int) -> Tensor:
    """Compress int32 [..., quads, 32], which has one weight per byte, to [..., planes, 32]."""
    if bits == 8:
        return quads
    if bits == 2:
        first, second, third, fourth = quads.unbind(-2)
        return (first | second << 2 | third << 4 | fourth << 6).unsqueeze(-2)
    low = quads & _LOW_NIBBLES
    planes = low[..., 0::2, :] | low[..., 1::2, :] << 4
    if bits == 4:
        return planes
    high = torch.zeros_like(quads[..., 0, :])
    for index, quad in enumerate((quads >> 4 & _LOW_NIBBLES).unbind(-2)):
        high |= quad << index * (bits - 4)
    return torch.cat([planes, high.unsqueeze(-2)], -2)
