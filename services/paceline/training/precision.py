"""The compute dtype of training."""

import torch

from paceline.engine.hardware import processor

_BFLOAT16_FLAGS = frozenset({"avx512_bf16", "amx_bf16", "bf16"})


def compute_dtype(device: torch.device) -> torch.dtype:
    """Use bfloat16 only with hardware support, since torch's emulation is many times slower than float32."""
    return torch.bfloat16 if device.type != "cpu" or _BFLOAT16_FLAGS & processor().flags else torch.float32
