"""Splits the bytes of GGUF blocks into integers, scales and multipliers, without changing any weight."""

from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

# Integers [blocks, ...], scales [blocks, 1 or 2] and multipliers [blocks, groups, 1 or 2].
Fields = tuple[Tensor, Tensor, Tensor | None]

RECODED_UNIT = 0.125  # of the values in a recoded type's table
_RECODED_GROUPS = 16  # per block


def _as(data: Tensor, dtype: torch.dtype) -> Tensor:
    """Reinterpret bytes that need not be aligned."""
    return data.clone(memory_format=torch.contiguous_format).view(dtype)


def _bit_fields(data: Tensor, bits: int) -> Tensor:
    """Unpack the ``bits``-wide integers in bytes [..., n] to [..., 8 / bits, n], least significant first."""
    words = _as(data, torch.int32)  # four bytes per operation
    mask = 0x01010101 * ((1 << bits) - 1)  # the low bits of each byte
    fields = [(words >> shift) & mask for shift in range(0, 8, bits)]
    return torch.stack(fields, -2).view(torch.uint8)


def _with_high_bits(low: Tensor, high: Tensor) -> Tensor:
    return low.flatten(1).add_(high.flatten(1), alpha=16)


def parse_8_bit(blocks: Tensor) -> Fields:
    scales = _as(blocks[:, :2], torch.float16)
    integers = blocks[:, 2:] ^ 0x80  # adds 128, because all integers here are unsigned
    return integers, scales, None


def parse_4_bit(blocks: Tensor) -> Fields:
    """Parse Q4_0, Q4_1 or IQ4_NL blocks. Q4_1 has a second scale, so the fields are counted from the end."""
    scales = _as(blocks[:, :-16], torch.float16)
    integers = _bit_fields(blocks[:, -16:], 4)
    return integers, scales, None


def parse_5_bit(blocks: Tensor) -> Fields:
    scales = _as(blocks[:, :-20], torch.float16)
    high = _bit_fields(blocks[:, -20:-16], 1).transpose(1, 2)
    low = _bit_fields(blocks[:, -16:], 4)
    return _with_high_bits(low, high), scales, None


def parse_k_quant(blocks: Tensor) -> Fields:
    """Parse Q4_K or Q5_K blocks: 12 bytes pack eight 6-bit scales and eight 6-bit mins, which are subtracted."""
    scales = _as(blocks[:, :4], torch.float16)
    scales[:, 1].neg_()
    first_half = blocks[:, 4:12].reshape(-1, 2, 4)
    # The two spare bits of the first half's bytes are the high bits of the second half.
    borrowed_bits = (first_half >> 6) << 4
    second_half = _bit_fields(blocks[:, 12:16], 4) | borrowed_bits
    multipliers = torch.cat([first_half & 63, second_half], 2).transpose(1, 2)
    integers = _bit_fields(blocks[:, -128:].reshape(-1, 4, 32), 4)
    high_bits = blocks[:, 16:-128]
    if high_bits.shape[1]:  # only Q5_K has them
        integers = _with_high_bits(integers, _bit_fields(high_bits, 1))
    return integers, scales, multipliers


def parse_q6_k(blocks: Tensor) -> Fields:
    low = _bit_fields(blocks[:, :128].reshape(-1, 2, 64), 4)
    high = _bit_fields(blocks[:, 128:192].reshape(-1, 2, 32), 2)
    multipliers = blocks[:, 192:208]
    scales = _as(blocks[:, 208:], torch.float16)
    return _with_high_bits(low, high), scales, multipliers


def parse_iq4_xs(blocks: Tensor) -> Fields:
    scales = _as(blocks[:, :2], torch.float16)
    high = _in_order(blocks[:, 2:4], 2)
    low = _in_order(blocks[:, 4:8], 4)
    multipliers = _with_high_bits(low, high) - 32  # wraps to two's complement
    integers = _bit_fields(blocks[:, 8:].reshape(-1, 8, 16), 4)
    return integers, scales, multipliers


def parse_mxfp4(blocks: Tensor) -> Fields:
    exponents = blocks[:, :1]
    integers = _bit_fields(blocks[:, 1:], 4)
    return integers, exponents, None


def parse_q2_k(blocks: Tensor) -> Fields:
    multipliers = _in_order(blocks[:, :16], 4)
    integers = _bit_fields(blocks[:, 16:80].reshape(-1, 2, 32), 2)
    scales = _as(blocks[:, 80:], torch.float16)
    scales[:, 1].neg_()  # the mins are subtracted
    return integers, scales, multipliers


def _in_order(data: Tensor, bits: int) -> Tensor:
    """Unpack bytes [blocks, n] to [blocks, n * 8 / bits], each byte's integers next to each other."""
    mask = (1 << bits) - 1
    fields = [(data >> shift) & mask for shift in range(0, 8, bits)]
    return torch.stack(fields, -1).flatten(1)


@dataclass(frozen=True, slots=True)
class Recoding:
    """Parses a type whose weights are a scale, times a group's multiplier, times one of at most 16 values.

    Such types index large codebooks of several weights each. The gguf package expands them, and dividing by the first
    two factors leaves the third.
    """

    type_name: str
    table: tuple[int, ...]  # ascending, in ``RECODED_UNIT``
    multipliers: Callable[[Tensor], Tensor]  # uint8 [blocks, a divisor of 16], in two's complement
    scale_bytes: Callable[[Tensor], Tensor] = lambda blocks: blocks[:, :2]

    def __call__(self, blocks: Tensor) -> Fields:
        import gguf  # noqa: PLC0415  # slow to import

        gguf_type = gguf.GGMLQuantizationType[self.type_name]
        weights = torch.from_numpy(gguf.dequantize(blocks.numpy(), gguf_type))
        scales = _as(self.scale_bytes(blocks), torch.float16)
        multipliers = self.multipliers(blocks)
        multipliers = multipliers.repeat_interleave(_RECODED_GROUPS // multipliers.shape[1], 1)

        units = scales.float() * RECODED_UNIT * multipliers.view(torch.int8)
        groups = weights.view(len(blocks), _RECODED_GROUPS, -1)
        values = (groups / units[..., None]).nan_to_num_()  # with a unit of 0, any value gives the same weight

        # The division may round, so each value takes the table's nearest entry.
        table = torch.tensor(self.table, dtype=torch.float32)
        midpoints = (table[1:] + table[:-1]) / 2
        indices = torch.bucketize(values, midpoints, out_int32=True)
        return indices.to(torch.uint8), scales, multipliers


def _signed(*magnitudes: int) -> tuple[int, ...]:
    return tuple(sorted({*magnitudes, *(-value for value in magnitudes)}))


def _odd(codes: Tensor) -> Tensor:
    return 2 * codes + 1


def _q3_k_multipliers(blocks: Tensor) -> Tensor:
    low = _bit_fields(blocks[:, 96:104], 4)
    high = _bit_fields(blocks[:, 104:108], 2)
    return _with_high_bits(low, high) - 32


def _iq1_m_multipliers(blocks: Tensor) -> Tensor:
    words = _as(blocks[:, 48:], torch.int16)
    fields = [(words >> shift) & 7 for shift in range(0, 12, 3)]
    codes = torch.stack(fields, -1).flatten(1)
    return _odd(codes).to(torch.uint8)


def _iq1_m_scale_bytes(blocks: Tensor) -> Tensor:
    nibbles = blocks[:, 49::2] >> 4  # the scale is spread over the bits that the multipliers leave free
    return nibbles[:, 0::2] | nibbles[:, 1::2] << 4


def _ternary(type_name: str) -> Recoding:
    table = (-8, 0, 8, 16)  # two bits can hold a fourth value
    return Recoding(type_name, table, lambda blocks: torch.ones_like(blocks[:, :1]), lambda blocks: blocks[:, -2:])


_IQ1 = _signed(1, 7, 9)
_IQ2 = _signed(8, 25, 43)
RECODINGS = (
    Recoding("Q3_K", tuple(range(-32, 32, 8)), _q3_k_multipliers, lambda blocks: blocks[:, -2:]),
    Recoding("IQ3_S", _signed(*range(8, 128, 16)), lambda blocks: _odd(_in_order(blocks[:, -4:], 4))),
    Recoding("IQ3_XXS", _signed(*range(8, 120, 16), 124), lambda blocks: _odd(blocks[:, 69::4] >> 4)),
    Recoding("IQ2_S", _IQ2, lambda blocks: _odd(_in_order(blocks[:, -8:], 4))),
    Recoding("IQ2_XS", _IQ2, lambda blocks: _odd(_in_order(blocks[:, -8:], 4))),
    Recoding("IQ2_XXS", _IQ2, lambda blocks: _odd(blocks[:, 9::8] >> 4)),
    Recoding("IQ1_M", _IQ1, _iq1_m_multipliers, _iq1_m_scale_bytes),
    Recoding("IQ1_S", _IQ1, lambda blocks: _odd(blocks[:, 35::2] >> 4 & 7)),
    _ternary("TQ2_0"),
    _ternary("TQ1_0"),
)
