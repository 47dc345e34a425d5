"""Logprobs reported to clients, computed from the target's raw logits before logits processing and temperature."""

from __future__ import annotations

import torch
from torch import Tensor

from paceline.types.messages import TokenLogprobs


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
