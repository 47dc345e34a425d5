"""Logprobs reported to clients, computed from the target's raw logits before logits processing and temperature."""

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.common.types.messages import TokenLogprobs

_BATCH_ELEMENTS = 2**18  # of logits; larger batches no longer fit in the CPU's cache


def compute_logprobs(logits: Tensor, token: int, num_top: int) -> TokenLogprobs:
    """Return the logprob and rank of ``token``, and the ``num_top`` highest logprobs.

    The result depends only on this row of logits ([V], any float type and device). Ties rank the lowest id first.
    """
    logprobs = torch.log_softmax(logits.to(torch.float32), dim=0)
    token_logprob = logprobs[token]
    rank = 1 + int((logprobs > token_logprob).sum()) + int((logprobs[:token] == token_logprob).sum())
    count = min(num_top, logprobs.shape[0])
    if not count:
        return TokenLogprobs(float(token_logprob), rank)
    cutoff = torch.topk(logprobs, count, sorted=False).values.amin()
    candidates = torch.nonzero(logprobs >= cutoff).squeeze(1)
    order = torch.sort(logprobs[candidates], descending=True, stable=True).indices[:count]
    top = candidates[order]
    return TokenLogprobs(float(token_logprob), rank, tuple(top.tolist()), tuple(logprobs[top].tolist()))


def batch_logprobs(logits: Tensor, tokens: Sequence[int], num_top: int) -> tuple[TokenLogprobs, ...]:
    """Return exactly ``compute_logprobs`` of each row of ``logits`` [rows, V], with far fewer torch calls."""
    size = max(1, _BATCH_ELEMENTS // logits.shape[1])
    batches = (slice(start, start + size) for start in range(0, len(tokens), size))
    return tuple(entry for rows in batches for entry in _batch(logits[rows], tokens[rows], num_top))


def _batch(logits: Tensor, tokens: Sequence[int], num_top: int) -> list[TokenLogprobs]:
    if len(tokens) == 1 or num_top >= logits.shape[1]:
        return [compute_logprobs(row, token, num_top) for row, token in zip(logits, tokens, strict=True)]
    # Row by row, because a batched reduction may round differently.
    logprobs = torch.stack([torch.log_softmax(row, dim=0) for row in logits.to(torch.float32)])
    ids = torch.tensor(tokens, device=logits.device)[:, None]
    own = logprobs.gather(1, ids)
    earlier = torch.arange(logits.shape[1], device=logits.device) < ids
    ranks = 1 + ((logprobs > own) | ((logprobs == own) & earlier)).sum(1)
    values, top = torch.topk(logprobs, num_top + 1)
    by_id, order = top[:, :-1].sort()
    top = by_id.gather(1, values.gather(1, order).sort(descending=True, stable=True).indices)
    rows = zip(own[:, 0].tolist(), ranks.tolist(), top.tolist(), values.tolist(), strict=True)
    return [
        TokenLogprobs(logprob, rank, tuple(top_ids), tuple(highest[:-1]))
        if not num_top or highest[-2] > highest[-1]
        else compute_logprobs(logits[row], tokens[row], num_top)  # topk breaks a tie at the cutoff arbitrarily
        for row, (logprob, rank, top_ids, highest) in enumerate(rows)
    ]
