"""Round-to-nearest quantisation of linear layers. Embeddings and norms keep the model's dtype.

int8 has one scale per output, and leaves activations unchanged. w8a8 and int4 are block formats, whose matmuls round
activations to int8 in groups of 32: a single scale for a row would let its outliers erase its other values. The LM head
always has 8 bits, since no later layer averages out its error.

The integers are the same on every machine, because only elementwise operations determine them.
"""

from dataclasses import dataclass
from typing import Final, Literal

import torch
from torch import Tensor
from torch.nn import functional

from paceline.common.types.errors import InvalidRequest
from paceline.engine.layers.block_formats import FORMATS, BlockFormat, BlockQuantised

PER_OUTPUT_INT8: Final = "int8"
WeightFormat = BlockFormat | Literal["int8"]

_Q8_0, _Q4_1 = FORMATS["Q8_0"], FORMATS["Q4_1"]
_FLOAT16_MAX = torch.finfo(torch.float16).max


@dataclass(frozen=True, slots=True)
class RowQuantised:
    """A weight matrix [out, in] with one scale per output."""

    integers: Tensor  # int8 [out, in], -127 to 127
    scales: Tensor  # bfloat16 [out, 1]

    def dequantised(self, dtype: torch.dtype) -> Tensor:
        return (self.integers.float() * self.scales.float()).to(dtype)


Quantised = RowQuantised | BlockQuantised


@dataclass(frozen=True, slots=True)
class Scheme:
    name: str
    layer_format: WeightFormat
    head_format: WeightFormat
    description: str  # hashed into fingerprints and numerics classes, so it changes if and only if the weights do

    def __str__(self) -> str:
        return self.description


_SCHEMES = {
    scheme.name: scheme
    for scheme in (
        Scheme("int8", PER_OUTPUT_INT8, PER_OUTPUT_INT8, "int8 with a scale per output"),
        Scheme("int4", _Q4_1, _Q8_0, "Q4_1 through zero and the peak, head Q8_0"),
        Scheme("w8a8", _Q8_0, _Q8_0, "Q8_0"),
    )
}
# Target caches that earlier releases captured record fingerprints with these.
RETIRED_DESCRIPTIONS = (
    "int4 with a scale and an offset per 32 inputs, head int8 with a scale per output",
    "int8 with a scale per output, rows int8 but for the head's",
)


def scheme_of(name: str) -> Scheme | None:
    """Look up a scheme; the empty name gives None. Raises InvalidRequest for an unknown one."""
    if name and name not in _SCHEMES:
        raise InvalidRequest("weights", expected=f"{' or '.join(_SCHEMES)}, or nothing", got=name)
    return _SCHEMES.get(name)


def quantise(weight: Tensor, target: WeightFormat) -> Quantised:
    """Quantise a matrix [out, in] to per-output int8, Q8_0 or Q4_1. Temporaries are several times its size."""
    weight = weight.detach().float()
    if not isinstance(target, BlockFormat):
        return _per_output_int8(weight)
    outputs, inputs = weight.shape
    if inputs % target.group_size:
        weight = functional.pad(weight, (0, -inputs % target.group_size), mode="replicate")
    integers, *factors = {_Q8_0: _symmetric_int8, _Q4_1: _anchored_int4}[target](weight.reshape(-1, target.group_size))
    scales = torch.stack(factors, -1).to(torch.float16).view(outputs, -1, len(factors))
    return BlockQuantised(target, integers.reshape(outputs, -1), scales, None, inputs)


def round_activations(rows: Tensor, group_size: int) -> Tensor:
    """Round finite rows [N, in] as block-quantised matmuls do, to float32 multiples of 1/127 of each group's peak."""
    groups = functional.pad(rows.float(), (0, -rows.shape[1] % group_size)).view(len(rows), -1, group_size)
    peaks = groups.abs().amax(2, keepdim=True)
    factors = torch.full_like(peaks, 127) / peaks  # 127 / peaks would round twice
    rounded = (groups * factors.nan_to_num(posinf=0)).round_() * (peaks / 127)
    return rounded.flatten(1)[:, : rows.shape[1]]


def _per_output_int8(weight: Tensor) -> RowQuantised:
    scales = (weight.abs().amax(1, keepdim=True) / 127).to(torch.bfloat16)
    scales = torch.where(scales == 0, torch.ones_like(scales), scales)
    return RowQuantised((weight / scales.float()).round_().clamp_(-127, 127).to(torch.int8), scales)


def _symmetric_int8(groups: Tensor) -> tuple[Tensor, ...]:
    scales = _to_float16(groups.abs().amax(1) / 127)
    integers = (groups * _reciprocal(scales)[:, None]).round_().clamp_(-127, 127)
    return integers.to(torch.int8).view(torch.uint8) ^ 0x80, scales


def _anchored_int4(groups: Tensor) -> tuple[Tensor, ...]:
    """Choose for each group the best grid that contains both zero and the weight of the largest magnitude.

    The weights that meet a model's massive activations are near zero, and those that produce them are outliers. A free
    least-squares fit has a smaller error in the weights, but a larger one in the logits.
    """
    values = groups.t().contiguous()  # so that operations on a group vectorise across groups
    low, high = values.amin(0).clamp_(max=0), values.amax(0).clamp_(min=0)
    peaks = torch.where(high >= -low, high, low)
    proportional = (15 * peaks.abs() * _reciprocal(high - low)).round_()
    best: tuple[Tensor, ...] = ()
    for change in (0, -1, 1):
        steps = (proportional + change).clamp_(7, 15)  # from zero to the peak
        scales = _to_float16(peaks / steps)
        integers = (values * _reciprocal(scales)).round_().clamp_(min=steps - 15, max=steps)
        candidate = _ordered_sum(integers.mul_(scales).sub_(values).square_()), scales, 15 - steps
        best = best or candidate
        better = candidate[0] < best[0]
        best = tuple(torch.where(better, new, old) for new, old in zip(candidate, best, strict=True))
    _, scales, zero_points = best
    integers = (values * _reciprocal(scales)).round_().add_(zero_points).clamp_(0, 15)
    return integers.to(torch.uint8).t(), scales, _to_float16(-zero_points * scales)


def _ordered_sum(values: Tensor) -> Tensor:
    """Sum over the first dimension, a power of two, in a machine-independent order."""
    while len(values) > 1:
        values = values[: len(values) // 2] + values[len(values) // 2 :]
    return values[0]


def _reciprocal(values: Tensor) -> Tensor:
    """Return 0 for a zero scale, which belongs to a constant group."""
    return values.reciprocal().nan_to_num_(posinf=0, neginf=0)


def _to_float16(values: Tensor) -> Tensor:
    return values.clamp(-_FLOAT16_MAX, _FLOAT16_MAX).to(torch.float16).float()
