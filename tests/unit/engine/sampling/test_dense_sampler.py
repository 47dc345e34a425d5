import random

import pytest
import torch
from paceline.common.types.params import SamplingParams
from paceline.engine.sampling.dense_sampler import sample_dense
from paceline.engine.sampling.sampler import Row, sample


@pytest.mark.parametrize("vocab_size", [2, 127, 128, 259, 1000])
@pytest.mark.parametrize("top_p", [1.0, 0.5])
def test_it_draws_the_tokens_of_the_reference_sampler(vocab_size, top_p):
    rng = random.Random(vocab_size)
    logits = torch.randn(300, vocab_size, generator=torch.Generator().manual_seed(0)).round()  # with ties
    logits[::3, 0] = -torch.inf
    rows = [
        Row(
            SamplingParams(max_tokens=1, temperature=rng.choice([0, 0.7, 4]), top_p=top_p, seed=rng.getrandbits(64)),
            position=rng.randrange(2**20),
            choice=rng.randrange(8),
        )
        for _ in logits
    ]
    assert sample_dense(logits, rows).tolist() == sample(logits, rows).tolist()


def test_nan_logits_are_refused():
    with pytest.raises(FloatingPointError):
        sample_dense(torch.tensor([[0.0, torch.nan]]), [Row(SamplingParams(max_tokens=1, seed=0), 0)])
