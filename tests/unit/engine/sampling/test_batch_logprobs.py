"""Log probabilities do not depend on the batch that they are computed in."""

import pytest
import torch
from paceline.engine.sampling.logprobs import batch_logprobs, compute_logprobs


@pytest.mark.parametrize("vocab_size", [5, 258, 50_000])
@pytest.mark.parametrize("num_top", [0, 1, 20])
def test_a_batch_equals_its_rows(vocab_size: int, num_top: int) -> None:
    logits = torch.randn(11, vocab_size)
    logits[3:9] = (8 * logits[3:9]).round()  # ties
    logits[0], logits[1, 2:], logits[2, 0] = 0, -torch.inf, torch.nan
    tokens = torch.randint(vocab_size, (11,)).tolist()
    expected = tuple(compute_logprobs(row, token, num_top) for row, token in zip(logits, tokens, strict=True))
    assert repr(batch_logprobs(logits, tokens, num_top)) == repr(expected)  # NaN differs from itself
