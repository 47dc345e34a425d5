"""Block-quantised weights, in the formats of GGUF.

A weight is ``scale * (integer - zero point) + offset``, with a scale and perhaps an offset for each group of inputs.
In the K formats, a block of groups shares a float16 scale and offset, and each group has integer multipliers of them.
In formats with a table, the integer selects a value from it. Types without a kernel of their own are recoded to those.
"""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from paceline.engine.layers import block_parsing as parsing

_Parse = Callable[[Tensor], parsing.Fields]


@dataclass(frozen=True, slots=True)
class BlockFormat:
    name: str
    bits: int
    group_size: int
    groups_per_block: int
    has_offset: bool
    gguf_block_bytes: int
    parse: _Parse
    table: tuple[int, ...] = ()

    @property
    def is_recoded(self) -> bool:
        return isinstance(self.parse, parsing.Recoding)

    @property
    def packed_block_bytes(self) -> int:
        """Its size in the kernels' layout, which has whole bytes for multipliers, and a recoded type's table."""
        scale_bytes = 1 if self.name == "MXFP4" else 2
        multipliers = self.groups_per_block if self.groups_per_block > 1 else 0
        header_bytes = (1 + self.has_offset) * (scale_bytes + multipliers) + 2 * self.is_recoded
        return header_bytes + self.block_size * self.bits // 8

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
    scales: Tensor  # float16 [out, blocks, 1 or 2]: the scale, then the offset; uint8 exponents in MXFP4
    multipliers: Tensor | None  # int8 [out, blocks, groups, 1 or 2], if a block has several groups
    inputs: int

    def dequantised(self, dtype: torch.dtype) -> Tensor:
        outputs = len(self.integers)
        factors = _powers_of_two(self.scales) if self.scales.dtype == torch.uint8 else self.scales.float()
        if self.format.is_recoded:
            factors = factors * parsing.RECODED_UNIT
        if self.multipliers is not None:
            factors = (factors.unsqueeze(2) * self.multipliers).flatten(1, 2)
        integers = self.integers.view(outputs, -1, self.format.group_size)
        if self.format.table:
            table = torch.tensor(self.format.table, dtype=torch.float32)
            values = table.index_select(0, integers.flatten().int()).view(integers.shape).mul_(factors)
        elif self.format.has_offset:
            values = integers.float().mul_(factors[..., :1]).add_(factors[..., 1:])
        else:
            values = integers.float().sub_(self.format.zero_point).mul_(factors)
        return values.view(outputs, -1)[:, : self.inputs].to(dtype)


def _powers_of_two(exponents: Tensor) -> Tensor:
    """Return 2^(exponent - 128) in float32, which is half of MXFP4's scale."""
    wide = exponents.int()
    return torch.where(wide < 2, wide + 1 << 21, wide - 1 << 23).view(torch.float32)


def _indexed(name: str, groups: int, block_bytes: int, parse: _Parse, table: tuple[int, ...]) -> BlockFormat:
    return BlockFormat(name, 4, 32, groups, has_offset=False, gguf_block_bytes=block_bytes, parse=parse, table=table)


def _recoded(recoding: parsing.Recoding, block_bytes: int) -> BlockFormat:
    table = recoding.table + (0,) * (16 - len(recoding.table))
    name = recoding.type_name
    return BlockFormat(name, 4, 16, 16, has_offset=False, gguf_block_bytes=block_bytes, parse=recoding, table=table)


_IQ4 = (-127, -104, -83, -65, -49, -35, -22, -10, 1, 13, 25, 38, 53, 69, 89, 113)
_FP4 = (0, 1, 2, 3, 4, 6, 8, 12, 0, -1, -2, -3, -4, -6, -8, -12)  # twice the values
_RECODED_BLOCK_BYTES = {
    "Q3_K": 110, "IQ3_S": 110, "IQ3_XXS": 98, "IQ2_S": 82, "IQ2_XS": 74, "IQ2_XXS": 66, "IQ1_M": 56, "IQ1_S": 50,
    "TQ2_0": 66, "TQ1_0": 54,
}  # fmt: skip
_RECODED = {entry.type_name: _recoded(entry, _RECODED_BLOCK_BYTES[entry.type_name]) for entry in parsing.RECODINGS}

# One for each CPU kernel, in their order. The last stands for all recoded types.
FORMATS = {
    entry.name: entry
    for entry in (
        BlockFormat("Q8_0", 8, 32, 1, has_offset=False, gguf_block_bytes=34, parse=parsing.parse_8_bit),
        BlockFormat("Q4_0", 4, 32, 1, has_offset=False, gguf_block_bytes=18, parse=parsing.parse_4_bit),
        BlockFormat("Q4_1", 4, 32, 1, has_offset=True, gguf_block_bytes=20, parse=parsing.parse_4_bit),
        BlockFormat("Q5_0", 5, 32, 1, has_offset=False, gguf_block_bytes=22, parse=parsing.parse_5_bit),
        BlockFormat("Q5_1", 5, 32, 1, has_offset=True, gguf_block_bytes=24, parse=parsing.parse_5_bit),
        BlockFormat("Q4_K", 4, 32, 8, has_offset=True, gguf_block_bytes=144, parse=parsing.parse_k_quant),
        BlockFormat("Q5_K", 5, 32, 8, has_offset=True, gguf_block_bytes=176, parse=parsing.parse_k_quant),
        BlockFormat("Q6_K", 6, 16, 16, has_offset=False, gguf_block_bytes=210, parse=parsing.parse_q6_k),
        _indexed("IQ4_NL", 1, 18, parsing.parse_4_bit, _IQ4),
        _indexed("IQ4_XS", 8, 136, parsing.parse_iq4_xs, _IQ4),
        _indexed("MXFP4", 1, 17, parsing.parse_mxfp4, _FP4),
        BlockFormat("Q2_K", 2, 16, 16, has_offset=True, gguf_block_bytes=84, parse=parsing.parse_q2_k),
        _RECODED["Q3_K"],
    )
}
GGUF_FORMATS = FORMATS | _RECODED
