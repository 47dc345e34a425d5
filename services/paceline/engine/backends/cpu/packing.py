"""Reorders a linear layer's weights into the layout that the kernels read; see kernels/weights.h."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from paceline.engine.backends.cpu.native import LinearArguments
from paceline.engine.hardware import map_huge_pages
from paceline.engine.layers.quantisation import Quantised

_PANEL = 32  # outputs read together
_CHUNK_BYTES = 64 << 20
_CACHE_LINE_BYTES = 64


class _Arena:
    """A bump allocator that keeps weights contiguous in huge pages."""

    def __init__(self) -> None:
        self._chunk = map_huge_pages(_CHUNK_BYTES)
        self._used_bytes = 0

    def copy(self, tensor: Tensor) -> Tensor:
        if self._used_bytes + tensor.nbytes > len(self._chunk):
            self._chunk = map_huge_pages(max(_CHUNK_BYTES, tensor.nbytes))
            self._used_bytes = 0
        flat = torch.frombuffer(self._chunk, dtype=tensor.dtype, offset=self._used_bytes, count=tensor.numel())
        self._used_bytes += -(-tensor.nbytes // _CACHE_LINE_BYTES) * _CACHE_LINE_BYTES
        return flat.view(tensor.shape).copy_(tensor)


_arena = _Arena()


@dataclass(frozen=True, slots=True)
class Packed:
    """Packed weights [outputs, inputs]."""

    weights: Tensor
    scales: Tensor | None  # bfloat16 [panels, groups, 1 or 2, 32]
    outputs: int
    inputs: int
    bits: int
    group: int
    activation_bits: int = 0

    def arguments(self, bias: Tensor | None) -> LinearArguments:
        """Return the kernel's struct. The caller must keep this object and the bias alive."""
        scales, bias_address = (None if tensor is None else tensor.data_ptr() for tensor in (self.scales, bias))
        return LinearArguments(
            self.weights.data_ptr(), scales, bias_address, self.bits, self.group, self.activation_bits
        )


def pack(weight: Tensor | Quantised, *, pairs: bool, activation_bits: int = 0) -> Packed:
    """Pack weights [out, in]. The input width must be even for bfloat16, and a multiple of 4 if quantised.

    Args:
        pairs: order integers for bfloat16 dot-product instructions (``Kernels.uses_bf16_dot``).
        activation_bits: 8 to quantise activations too, which needs int8 weights; otherwise 0.
    """
    if isinstance(weight, Quantised):
        return _pack_quantised(weight, pairs=pairs, activation_bits=activation_bits)
    outputs, inputs = weight.shape
    panels = _panels(weight.detach()).view(-1, _PANEL, inputs)
    if weight.dtype == torch.float32:
        return Packed(_arena.copy(panels.transpose(1, 2)), None, outputs, inputs, 32, inputs)
    assert inputs % 2 == 0, weight.shape
    packed = panels.view(-1, _PANEL, inputs // 2, 2).transpose(1, 2)
    return Packed(_arena.copy(packed), None, outputs, inputs, 16, inputs)


def _pack_quantised(quantised: Quantised, *, pairs: bool, activation_bits: int) -> Packed:
    outputs, inputs = quantised.integers.shape
    assert inputs % 4 == 0, quantised.integers.shape
    panels = _panels(quantised.integers)
    if quantised.bits == 4:
        weights = _pack_int4_pairs(panels) if pairs else _pack_int4(panels)
    elif activation_bits:
        weights = _pack_w8a8(panels)
    else:
        weights = _pack_int8_pairs(panels) if pairs else _pack_int8(panels)
    parts = [tensor for tensor in (quantised.scales, quantised.offsets) if tensor is not None]
    scales = torch.stack([_panels(tensor).view(-1, _PANEL, tensor.shape[1]).transpose(1, 2) for tensor in parts], 2)
    weights, scales = _arena.copy(weights), _arena.copy(scales)
    return Packed(weights, scales, outputs, inputs, quantised.bits, quantised.group, activation_bits)


def _panels(weight: Tensor) -> Tensor:
    """Pad the outputs with zeros to whole panels."""
    if len(weight) % _PANEL == 0:
        return weight.contiguous()
    padded = weight.new_zeros(-(-len(weight) // _PANEL) * _PANEL, weight.shape[1])
    padded[: len(weight)] = weight
    return padded


def _pack_int8(panels: Tensor) -> Tensor:
    """[panels, in, 32]."""
    return panels.view(-1, _PANEL, panels.shape[1]).transpose(1, 2).contiguous()


def _pack_w8a8(panels: Tensor) -> Tensor:
    """[panels, in / 4, 32, 4]."""
    return panels.view(-1, _PANEL, panels.shape[1] // 4, 4).transpose(1, 2).contiguous()


def _pack_int4(panels: Tensor) -> Tensor:
    """Two weights per byte, the even input in the low half: [panels, in / 4, 32, 2]."""
    pairs = panels.to(torch.uint8).view(-1, _PANEL, panels.shape[1] // 4, 2, 2)
    even, odd = pairs.unbind(4)
    return (even | odd << 4).transpose(1, 2).contiguous()


def _pack_int8_pairs(panels: Tensor) -> Tensor:
    """Sign and 7-bit magnitude: [panels, in / 2, lane, half, 8].

    Bytes are interleaved within 16-byte lanes, so the 32 words of outputs 0 to 15 come from the lanes' first halves.
    """
    signed = panels.abs().to(torch.uint8) | ((panels < 0).to(torch.uint8) << 7)
    words = signed.view(-1, 2, 16, panels.shape[1] // 2, 2).permute(0, 3, 1, 2, 4)  # panel, pair, half, output, input
    return words.reshape(len(panels) // _PANEL, -1, 2, 4, 8).transpose(2, 3).contiguous()


def _pack_int4_pairs(panels: Tensor) -> Tensor:
    """[panels, in / 4, output % 16, input % 2, pair % 2]. Each byte holds two outputs that are 16 apart."""
    halves = panels.to(torch.uint8).view(-1, 2, 16, panels.shape[1] // 4, 2, 2)
    low, high = halves.unbind(1)  # panel, output, step, pair, input
    return (low | high << 4).permute(0, 2, 1, 4, 3).contiguous()
