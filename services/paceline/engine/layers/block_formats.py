"""Block-quantised weights, in the formats of GGUF.

A weight is ``scale * (integer - zero point) + offset``, with a scale and perhaps an offset for each group of inputs.
In the K formats, a block of groups shares a float16 scale and offset, and each group has integer multipliers of them.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

# Integers [blocks, ...], scales [blocks, 1 or 2] and multipliers [blocks, groups, 1 or 2] from GGUF's bytes.
_Fields = tuple[Tensor, Tensor, Tensor | None]


@dataclass(frozen=True, slots=True)
class BlockFormat:
    name: str
    bits: int
    group_size: int
    groups_per_block: int
    has_offset: bool
    gguf_block_bytes: int
    parse: Callable[[Tensor], _Fields]

    @property
    def block_size(self) -> int:
        return self.group_size * self.groups_per_block

    @property
    def zero_point(self) -> int:
        return 0 if self.has_offset else 1 << (self.bits - 1)

    def decode(self, rows: Tensor) -> BlockQuantised:
        """Read rows of GGUF blocks, uint8 [out, bytes], without changing any value."""
        outputs = len(rows)
        integers, scales, multipliers = self.parse(rows.reshape(-1, self.gguf_block_bytes))
        integers = integers.reshape(outputs, -1)
        factors = 1 + self.has_offset
        if multipliers is not None:
            multipliers = multipliers.reshape(outputs, -1, self.groups_per_block, factors).view(torch.int8)
        return BlockQuantised(self, integers, scales.reshape(outputs, -1, factors), multipliers, integers.shape[1])


@dataclass(frozen=True, slots=True)
class BlockQuantised:
    """A weight matrix [out, in]. The last block of a row may be padded."""

    format: BlockFormat
    integers: Tensor  # uint8 [out, blocks * block size]
    scales: Tensor  # float16 [out, blocks, 1 or 2]: the scale, then the offset
    multipliers: Tensor | None  # int8 [out, blocks, groups, 1 or 2], if a block has several groups
    inputs: int

    def dequantised(self, dtype: torch.dtype) -> Tensor:
        outputs = len(self.integers)
        factors = self.scales.float()
        if self.multipliers is not None:
            factors = (factors.unsqueeze(2) * self.multipliers).flatten(1, 2)
        values = self.integers.view(outputs, -1, self.format.group_size).float()
        if self.format.has_offset:
            values.mul_(factors[..., :1]).add_(factors[..., 1:])
        else:
            values.sub_(self.format.zero_point).mul_(factors)
        return values.view(outputs, -1)[:, : self.inputs].to(dtype)


def _as(data: Tensor, dtype: torch.dtype) -> Tensor:
    """Reinterpret bytes that need not be aligned."""
    return data.clone(memory_format=torch.contiguous_format).view(dtype)


def _bit_fields(data: Tensor, bits: int) -> Tensor:
    """Unpack the ``bits``-wide integers in bytes [..., n] to [..., 8 / bits, n], least significant first."""
    words = _as(data, torch.int32)  # four bytes per operation
    mask = 0x01010101 * ((1 << bits) - 1)
    return torch.stack([words >> shift & mask for shift in range(0, 8, bits)], -2).view(torch.uint8)


def _with_high_bits(low: Tensor, high: Tensor) -> Tensor:
    return low.flatten(1).add_(high.flatten(1), alpha=16)


def _parse_8_bit(blocks: Tensor) -> _Fields:
    return blocks[:, 2:] ^ 0x80, _as(blocks[:, :2], torch.float16), None


def _parse_4_bit(blocks: Tensor) -> _Fields:
    return _bit_fields(blocks[:, -16:], 4), _as(blocks[:, :-16], torch.float16), None


def _parse_5_bit(blocks: Tensor) -> _Fields:
    integers = _with_high_bits(_bit_fields(blocks[:, -16:], 4), _bit_fields(blocks[:, -20:-16], 1).transpose(1, 2))
    return integers, _as(blocks[:, :-20], torch.float16), None


def _parse_k_quant(blocks: Tensor) -> _Fields:
    """Parse Q4_K or Q5_K blocks: 12 bytes pack eight 6-bit scales and eight 6-bit mins, which are subtracted."""
    scales = _as(blocks[:, :4], torch.float16)
    scales[:, 1].neg_()
    first_half = blocks[:, 4:12].reshape(-1, 2, 4)
    second_half = _bit_fields(blocks[:, 12:16], 4) | first_half >> 6 << 4
    multipliers = torch.cat([first_half & 63, second_half], 2).transpose(1, 2)
    integers = _bit_fields(blocks[:, -128:].reshape(-1, 4, 32), 4)
    high_bits = blocks[:, 16:-128]
    if high_bits.shape[1]:
        integers = _with_high_bits(integers, _bit_fields(high_bits, 1))
    return integers, scales, multipliers


def _parse_q6_k(blocks: Tensor) -> _Fields:
    low = _bit_fields(blocks[:, :128].reshape(-1, 2, 64), 4)
    high = _bit_fields(blocks[:, 128:192].reshape(-1, 2, 32), 2)
    return _with_high_bits(low, high), _as(blocks[:, 208:], torch.float16), blocks[:, 192:208]


# The CPU kernels identify a format by its position here.
FORMATS = {
    entry.name: entry
    for entry in (
        BlockFormat("Q8_0", 8, 32, 1, has_offset=False, gguf_block_bytes=34, parse=_parse_8_bit),
        BlockFormat("Q4_0", 4, 32, 1, has_offset=False, gguf_block_bytes=18, parse=_parse_4_bit),
        BlockFormat("Q4_1", 4, 32, 1, has_offset=True, gguf_block_bytes=20, parse=_parse_4_bit),
        BlockFormat("Q5_0", 5, 32, 1, has_offset=False, gguf_block_bytes=22, parse=_parse_5_bit),
        BlockFormat("Q5_1", 5, 32, 1, has_offset=True, gguf_block_bytes=24, parse=_parse_5_bit),
        BlockFormat("Q4_K", 4, 32, 8, has_offset=True, gguf_block_bytes=144, parse=_parse_k_quant),
        BlockFormat("Q5_K", 5, 32, 8, has_offset=True, gguf_block_bytes=176, parse=_parse_k_quant),
        BlockFormat("Q6_K", 6, 16, 16, has_offset=False, gguf_block_bytes=210, parse=_parse_q6_k),
    )
}
