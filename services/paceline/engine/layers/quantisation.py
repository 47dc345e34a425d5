"""Round-to-nearest quantisation of linear layers. Embeddings and norms keep the model's dtype.

int8 has one scale per output. int4 has a scale and an offset per 32 inputs; these are the groups of GGUF's 4-bit
formats, so a model converted from one loses almost nothing. w8a8 also rounds each activation row to int8, which is
faster for many rows and less accurate. The LM head always uses plain int8, since no later layer averages out its error.

The integers are the same on every machine, because only elementwise operations determine them.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional

from paceline.types.errors import InvalidRequest

GROUP = 32  # inputs that share a scale in int4
# Fractions of a group's range to try. Clipping the extremes can reduce the total error.
_SHRINKS = (1.0, 0.95, 0.9, 0.85, 0.8)
_BLOCK = 1 << 22  # weights quantised at a time, which bounds the float32 temporaries


@dataclass(frozen=True, slots=True)
class Quantised:
    """A weight matrix [out, in] as ``integers * scales + offsets``."""

    integers: Tensor  # int8 [out, in]; -127 to 127 for 8 bits, 0 to 15 for 4 bits
    scales: Tensor  # bfloat16 [out, groups]
    offsets: Tensor | None  # bfloat16 [out, groups], only for 4 bits
    group: int  # inputs per group; the last group may be shorter

    @property
    def bits(self) -> int:
        return 8 if self.offsets is None else 4

    def dequantised(self, dtype: torch.dtype) -> Tensor:
        out = self.integers.float() * self._expand_groups(self.scales)
        return (out if self.offsets is None else out + self._expand_groups(self.offsets)).to(dtype)

    def _expand_groups(self, per_group: Tensor) -> Tensor:
        return per_group.float().repeat_interleave(self.group, 1)[:, : self.integers.shape[1]]


@dataclass(frozen=True, slots=True)
class Scheme:
    name: str
    bits: int  # of decoder layers
    head_bits: int
    activation_bits: int = 0  # 0 leaves activations unquantised

    def __str__(self) -> str:
        """This text is hashed into fingerprints and numerics classes, so it must not change."""
        labels = {8: "int8 with a scale per output", 4: f"int4 with a scale and an offset per {GROUP} inputs"}
        head = "" if self.bits == self.head_bits else f", head {labels[self.head_bits]}"
        activations = f", rows int{self.activation_bits} but for the head's" if self.activation_bits else ""
        return labels[self.bits] + head + activations


_SCHEMES = {"int8": Scheme("int8", 8, 8), "int4": Scheme("int4", 4, 8), "w8a8": Scheme("w8a8", 8, 8, 8)}


def scheme_of(name: str) -> Scheme | None:
    """Look up a scheme; the empty name gives None. Raises InvalidRequest for an unknown one."""
    if name and name not in _SCHEMES:
        raise InvalidRequest("weights", expected=f"{' or '.join(_SCHEMES)}, or nothing", got=name)
    return _SCHEMES.get(name)


def quantise(weight: Tensor, bits: int) -> Quantised:
    """Quantise a floating-point matrix [out, in] to 8 or 4 bits."""
    rows = max(1, _BLOCK // weight.shape[1])
    starts = range(0, len(weight), rows)
    parts = [(_int8 if bits == 8 else _int4)(weight[start : start + rows].detach().float()) for start in starts]
    tensors = [torch.cat(column) for column in zip(*parts, strict=True)]
    if bits == 8:
        return Quantised(tensors[0], tensors[1], None, weight.shape[1])
    return Quantised(tensors[0], tensors[1], tensors[2], GROUP)


def round_rows(rows: Tensor) -> Tensor:
    """Round rows [N, in] as the w8a8 kernels do, to multiples of 1/127 of each row's largest magnitude."""
    values = rows.float()
    top = values.abs().amax(1, keepdim=True)
    factor = torch.full_like(top, 127) / top  # 127 / top would round twice
    finite = factor.isfinite()
    rounded = (values * factor.where(finite, 0)).round_() * (top / 127)
    return rounded.where(finite | ~top.isfinite(), 0).to(rows.dtype)


def _int8(weight: Tensor) -> tuple[Tensor, ...]:
    scales = _round_scales(weight.abs().amax(1, keepdim=True) / 127)
    integers = (weight / scales.float()).round_().clamp_(-127, 127)
    return integers.to(torch.int8), scales


def _int4(weight: Tensor) -> tuple[Tensor, ...]:
    outputs, inputs = weight.shape
    groups = functional.pad(weight, (0, -inputs % GROUP), mode="replicate").view(outputs, -1, GROUP)
    low, high = groups.amin(2, keepdim=True), groups.amax(2, keepdim=True)
    best = _int4_candidate(groups, low, high)
    for shrink in _SHRINKS[1:]:
        cut = (high - low) * (0.5 * (1 - shrink))
        candidate = _int4_candidate(groups, low + cut, high - cut)
        better = candidate[-1] < best[-1]
        best = tuple(torch.where(better, new, old) for new, old in zip(candidate, best, strict=True))
    integers, scales, offsets, _ = best
    return integers.view(outputs, -1)[:, :inputs].to(torch.int8), scales.squeeze(2), offsets.squeeze(2)


def _int4_candidate(groups: Tensor, low: Tensor, high: Tensor) -> tuple[Tensor, ...]:
    """Return integers, scales, offsets and squared errors. The errors are summed in a machine-independent order."""
    scales, offsets = _round_scales((high - low) / 15), low.to(torch.bfloat16)
    integers = ((groups - offsets.float()) / scales.float()).round_().clamp_(0, 15)
    errors = (integers * scales.float() + offsets.float() - groups).square_()
    while errors.shape[2] > 1:
        half = errors.shape[2] // 2
        errors = errors[:, :, :half] + errors[:, :, half:]
    return integers, scales, offsets, errors


def _round_scales(scales: Tensor) -> Tensor:
    """Round scales to bfloat16. A zero scale means constant weights, for which any scale works."""
    rounded = scales.to(torch.bfloat16)
    return torch.where(rounded == 0, torch.ones_like(rounded), rounded)
