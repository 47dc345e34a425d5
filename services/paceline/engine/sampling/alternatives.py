"""Predicts from a draft model's logits which tokens the target may sample, for drafting ahead.

The target shares the noise, so tokens are ranked by their noisy scores. The difference between the two models' logits
is treated as standard Gumbel noise, which makes the probabilities a softmax of those scores in units of logits.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.common.types.messages import SparseDistribution
from paceline.engine.sampling.sampler import Row, make_noise, processed_logits

SHORTLIST = 128  # noise is evaluated only for this many of the highest logits


def likeliest_tokens(logits: Tensor, rows: Sequence[Row], count: int) -> list[SparseDistribution]:
    """Return ``count`` tokens for each row of logits [R, V], likeliest first. Masked tokens have probability 0."""
    if any(row.logits_processor is not None for row in rows):
        logits = torch.stack([processed_logits(row_logits, row) for row_logits, row in zip(logits, rows, strict=True)])
    tokens, probabilities = rank_shortlist(*shortlist(logits, count), rows, count)
    ranked = zip(tokens.tolist(), probabilities.tolist(), strict=True)
    return [SparseDistribution(tuple(ids), tuple(values)) for ids, values in ranked]


def shortlist(logits: Tensor, count: int) -> tuple[Tensor, Tensor]:
    """Return the highest logits of each row, and their tokens. It does not wait for the device."""
    return logits.float().topk(min(max(count, SHORTLIST), logits.shape[1]))


def rank_shortlist(scores: Tensor, tokens: Tensor, rows: Sequence[Row], count: int) -> tuple[Tensor, Tensor]:
    """Return the ``count`` likeliest tokens of each row's shortlist, and their probabilities."""
    if not all(row.params.greedy for row in rows):
        scores = scores + _noise_in_logits(scores, tokens, rows)
    probabilities, order = scores.softmax(1).nan_to_num().topk(min(count, scores.shape[1]))
    return tokens.gather(1, order), probabilities


def runners_up_of(likeliest: SparseDistribution, sampled: int) -> tuple[tuple[int, float], ...]:
    """Return the other tokens with their odds against the sampled one, if that is among the likeliest."""
    others = dict(zip(likeliest.ids, likeliest.probabilities, strict=True))
    own = others.pop(sampled, 0.0)
    return tuple((token, probability / own) for token, probability in others.items()) if own else ()


def _noise_in_logits(logits: Tensor, tokens: Tensor, rows: Sequence[Row]) -> Tensor:
    """Return each shortlisted token's Gumbel noise times the temperature. ``logits`` are in descending order."""
    device = logits.device
    row_ids = torch.arange(len(rows), device=device)[:, None]
    gumbel = -torch.log(make_noise(rows, device).at(row_ids, tokens)).float()
    options = [
        (row.params.temperature, row.params.top_k or SHORTLIST, row.params.top_p, row.params.min_p) for row in rows
    ]
    temperature, top_k, top_p, min_p = torch.tensor(options, device=device).T[:, :, None]
    weights = (logits / temperature.clamp(min=1e-5)).softmax(1)
    kept = (
        (torch.arange(logits.shape[1], device=device) < top_k)
        & (weights.cumsum(1) - weights <= top_p)
        & (weights >= min_p * weights[:, :1])
    )
    # The target probably truncates the same tokens, and then their noise cannot help them.
    return torch.where(kept, gumbel, gumbel.clamp(max=0)).mul(temperature)
