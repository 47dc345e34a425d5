"""Truncation of a distribution by top-k, top-p and min-p, in that order.

Top-k keeps the k most likely tokens. Top-p keeps the smallest set of most likely tokens that holds at least p of the
mass left by top-k. Min-p keeps tokens at least min-p times as likely as the top token. This is the order in
transformers; vLLM applies min-p first, so its top-p sees less mass. Each filter keeps a prefix of the tokens sorted by
probability, ties broken by id. The top token is always kept.
"""

import math

import torch
from torch import Tensor

from paceline.common.types.params import SamplingParams


def truncates(params: SamplingParams) -> bool:
    return params.top_k > 0 or params.top_p < 1 or params.min_p > 0


def candidate_tokens(logits: Tensor, params: SamplingParams) -> Tensor:
    """Return the token ids kept by top-k, top-p and min-p, most likely first (ties: lowest id first).

    Args:
        logits: float32 or wider [V], after logits processing and before temperature.

    Returns:
        int64 [n], n >= 1.
    """
    logits = logits.to(torch.float32)
    # Shift the maximum to 0: precise for likely tokens, and at low temperatures only impossible tokens overflow.
    scaled = (logits - logits.amax()) / params.temperature
    top_k = params.top_k if params.top_k < scaled.shape[0] else 0  # k >= V disables top-k
    tokens = _sort_by_logit(logits, scaled >= _threshold(scaled, top_k, params))
    if top_k:
        tokens = tokens[:top_k]
    if params.top_p < 1:
        tokens = tokens[: _nucleus_size(scaled, tokens, top_k, params.top_p)]
    if params.min_p > 0:
        tokens = tokens[: int((scaled[tokens] >= math.log(params.min_p)).sum())]
    return tokens


def top_candidates(logits: Tensor, params: SamplingParams, max_tokens: int) -> Tensor:
    """Return the first ``max_tokens`` candidates as int64 [n], sorting as few tokens as possible."""
    if truncates(params):
        return candidate_tokens(logits, params)[:max_tokens]
    cutoff = torch.topk(logits, min(max_tokens, logits.shape[0]), sorted=False).values.amin()
    return _sort_by_logit(logits, logits >= cutoff)[:max_tokens]


def _threshold(scaled: Tensor, top_k: int, params: SamplingParams) -> Tensor:
    """Return a cheap lower bound on the scaled logits that matter, so that few tokens need sorting.

    With top-k the bound ignores min-p, because top-p sums over everything top-k keeps. Without top-k, top-p sums over
    the whole vocabulary anyway, so min-p may raise the bound.
    """
    if top_k:
        return torch.topk(scaled, top_k, sorted=False).values.amin()
    threshold = torch.full_like(scaled[0], -math.inf)
    if params.top_p < 1:
        # Tokens less likely than (1 - p) / V sum to less than 1 - p, so the rest holds the nucleus. The factor
        # 1/2 keeps rounding on the safe side.
        mass = torch.exp(scaled).sum(dtype=torch.float64)
        share = (1 - params.top_p) / (2 * scaled.shape[0])
        threshold = (torch.log(mass) + math.log(share)).to(scaled.dtype)
    if params.min_p > 0:
        threshold = threshold.clamp(min=math.log(params.min_p))
    return threshold.clamp(max=0.0)


def _sort_by_logit(logits: Tensor, kept: Tensor) -> Tensor:
    """Sort the kept tokens by unscaled logit, because scaling can round distinct logits to the same value."""
    tokens = torch.nonzero(kept).squeeze(1)
    order = torch.sort(logits[tokens], descending=True, stable=True).indices
    return tokens[order]


def _nucleus_size(scaled: Tensor, tokens: Tensor, top_k: int, top_p: float) -> int:
    """Return the size of the smallest prefix of the sorted tokens that holds at least ``top_p`` of the mass."""
    weights = torch.exp(scaled[tokens]).to(torch.float64)
    # The total is the mass kept by top-k, or that of the whole vocabulary without top-k.
    total = weights.sum() if top_k else torch.exp(scaled).sum(dtype=torch.float64)
    mass_before = torch.cumsum(weights, 0) - weights
    return max(1, int((mass_before < top_p * total).sum()))
