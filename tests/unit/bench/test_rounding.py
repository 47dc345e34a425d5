"""The judge with which `make gpu` tells rounding from a wrong token."""

import pytest
import torch
from paceline.common.types.params import SamplingParams
from paceline.engine.sampling.sampler import Row, sample

from bench.vllm_engine.rounding import shortfall


@pytest.mark.parametrize(
    "params", [SamplingParams(0.0), SamplingParams(0.8, top_p=0.9, seed=1), SamplingParams(seed=2)]
)
def test_the_true_samples_pass_and_those_of_another_seed_do_not(params):
    logprobs = (3 * torch.randn(40, 500)).log_softmax(1)

    def worst(tokens):
        rows = enumerate(zip(tokens, logprobs, strict=True))
        return max(
            shortfall(token, {i: float(row[i]) for i in (token, *row.topk(20).indices.tolist())}, params, position)
            for position, (token, row) in rows
        )

    assert worst(sample(logprobs, [Row(params, position) for position in range(40)]).tolist()) == 0
    assert worst(sample(logprobs, [Row(SamplingParams(seed=9), position) for position in range(40)]).tolist()) > 1
