"""How often the shortlisted LM head of a real model chooses the exact head's token."""

from pathlib import Path

import torch
from paceline.common.types.params import SamplingParams
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.backends.cpu.sampler import NativeSampler
from paceline.engine.layers.matrix import Matrix
from paceline.engine.layers.quantisation import PER_OUTPUT_INT8
from paceline.engine.loader.checkpoint.weights import Weights
from paceline.engine.sampling.sampler import Row, sample
from torch import Tensor

CASES = {
    "greedy": SamplingParams(temperature=0.0),
    "top-k and top-p": SamplingParams(temperature=1.0, top_k=20, top_p=0.95, seed=2),
    "untruncated": SamplingParams(temperature=1.0, seed=2),
}


class HeadPair:
    """A model's LM head in the format that a draft worker gives it, with and without a shortlist."""

    def __init__(self, folder: Path) -> None:
        kernels, weights = native.kernels(torch.bfloat16, torch.device("cpu")), Weights(folder)
        assert kernels is not None
        name = "lm_head.weight" if "lm_head.weight" in weights else "model.embed_tokens.weight"
        weight = Matrix((weights.matrix(name, kernels.dtype),))
        self.exact = NativeLinear(weight, None, kernels=kernels, quantise_to=weight.block_format or PER_OUTPUT_INT8)
        self.shortlisted = self.exact.draft_head(weight)
        self._sampler = NativeSampler(kernels)

    def agreement(self, states: Tensor, rows: list[Row]) -> float:
        """Return the share of the states [N, H] after which both heads sample the same token."""
        expected = sample(self.exact(states), rows, self._sampler)
        chosen = sample(self.shortlisted(states, rows).logits, rows, self._sampler)
        return float((chosen == expected).float().mean())


def rows_of(params: SamplingParams, count: int) -> list[Row]:
    return [Row(params, position) for position in range(count)]
