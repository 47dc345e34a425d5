"""The type that training multiplies in."""

from __future__ import annotations

import torch

from paceline.engine.backends.cpu.machine import processor

_BFLOAT16_FLAGS = frozenset({"avx512_bf16", "amx_bf16", "bf16"})


def compute_dtype(device: torch.device) -> torch.dtype:
    """bfloat16 where the hardware has it. Elsewhere torch emulates it, many times slower than float32."""
    return torch.bfloat16 if device.type != "cpu" or _BFLOAT16_FLAGS & processor().flags else torch.float32
