"""The exponential race of ``sampling.sample`` on the CPU kernels, with top-k, top-p and min-p."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.engine.backends.cpu.native import Kernels
from paceline.sampling.sampler import Row, require_finite

LOW_32_BITS = 0xFFFFFFFF
_NOT_FINITE = -1  # the kernel's result for a row with non-finite logits


class NativeSampler:
    """Implements ``FastSampler``."""

    def __init__(self, kernels: Kernels) -> None:
        self._kernels = kernels

    def __call__(self, logits: Tensor, rows: Sequence[Row]) -> Tensor:
        """Sample from float32 or bfloat16 logits [R, V]. Raises FloatingPointError as ``sample`` does."""
        noise_keys = [(row.params.seed & LOW_32_BITS, row.params.seed >> 32, row.position, row.choice) for row in rows]
        options = [(row.params.temperature, row.params.top_k, row.params.top_p, row.params.min_p) for row in rows]
        tokens = self._kernels.sample(
            logits.contiguous(),
            torch.tensor(noise_keys, dtype=torch.int64),
            torch.tensor(options, dtype=torch.float64),
        )
        if bool((tokens == _NOT_FINITE).any()):
            require_finite(logits.amax(dim=1))
        return tokens
