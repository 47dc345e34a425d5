"""The exponential race of ``sampling.sample`` on the CPU kernels, with top-k, top-p and min-p."""

from array import array
from collections.abc import Sequence

from torch import Tensor

from paceline.engine.backends.cpu.native import Kernels
from paceline.engine.sampling.sampler import Row, require_finite

LOW_32_BITS = 0xFFFFFFFF
_NOT_FINITE = -1  # the kernel's result for a row with non-finite logits


class NativeSampler:
    """Implements ``FastSampler``."""

    def __init__(self, kernels: Kernels) -> None:
        self._kernels = kernels

    def __call__(self, logits: Tensor, rows: Sequence[Row]) -> Tensor:
        """Sample from float32 or bfloat16 logits [R, V]. Raises FloatingPointError as ``sample`` does."""
        tokens = self._kernels.sample(logits.contiguous(), *row_arguments(rows))
        if _NOT_FINITE in tokens.tolist():
            require_finite(logits.amax(dim=1))
        return tokens


def row_arguments(rows: Sequence[Row]) -> tuple[array[int], array[float]]:
    """Return the kernels' noise keys and options, [R, 4] each."""
    noise_keys = array("q")  # torch.tensor would take almost as long as the kernel
    options = array("d")
    for row in rows:
        params = row.params
        noise_keys.extend((params.seed & LOW_32_BITS, params.seed >> 32, row.position, row.choice))
        options.extend((params.temperature, params.top_k, params.top_p, params.min_p))
    return noise_keys, options
