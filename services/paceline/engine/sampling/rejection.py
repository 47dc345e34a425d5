"""Rejection mode: speculative sampling against the draft distribution.

The drafter samples x from q and sends both. The target, whose distribution after all sampling parameters is p, accepts
x with probability min(1, p(x) / q(x)) and otherwise samples from the normalised residual max(0, p - q). The committed
token is distributed as p (Leviathan, Kalman, Matias, arXiv 2211.17192, section 2.3 and appendix A.1; Chen et al.,
2302.01318, theorem 1), and the acceptance rate is 1 - TV(p, q). Bonus tokens and positions without a draft are sampled
as in agreement mode.

Correctness depends on three invariants:

- q is exactly the distribution x was sampled from. The drafter truncates and rounds to float32 before sampling, and
  both sides compute q(x) as ``probabilities[x] / fsum(probabilities)`` of the serialised form, in float64.
- Drafting, acceptance and recovery use independent noise (``noise.STREAM_*``).
- Whether a position is verified may depend on earlier draft tokens and on its q, never on its own draft token. An
  impossible token (outside the target's vocabulary, or masked) has p(x) = 0 and is rejected in place.

Noise is a function of (seed, choice, stream, position, token), so the same drafts give the same output. Unlike in
agreement mode, different drafts (another drafter or K, a missed deadline) give a different output from the same
distribution.
"""

import math
from collections.abc import Sequence
from fractions import Fraction

import torch
from torch import Tensor

from paceline.common.types.messages import MAX_SUPPORT, Draft, SparseDistribution
from paceline.engine.sampling.noise import STREAM_ACCEPT, STREAM_DRAFT, STREAM_RECOVERY
from paceline.engine.sampling.sampler import Row, make_noise, probabilities, race
from paceline.engine.sampling.truncation import top_candidates


def accepts[Number: (float, Fraction)](p: Number, q: Number, u: Number) -> bool:
    """Return whether to accept a token given target and draft probabilities p and q > 0, and u uniform in (0, 1)."""
    return u * q < p


def normalised(distribution: SparseDistribution) -> list[float]:
    total = math.fsum(distribution.probabilities)
    return [weight / total for weight in distribution.probabilities]


def residual(p: Tensor, distribution: SparseDistribution) -> Tensor:
    """Return the unnormalised max(0, p - q) as float64 [V]. Ids outside the target's vocabulary have p = 0."""
    pairs = zip(distribution.ids, normalised(distribution), strict=True)
    in_vocab = [(token, weight) for token, weight in pairs if token < p.shape[0]]
    out = p.clone()
    if in_vocab:
        tokens, weights = zip(*in_vocab, strict=True)
        out[list(tokens)] -= torch.tensor(weights, dtype=torch.float64, device=p.device)
    return out.clamp_(min=0.0)


def serialised(logits: Tensor, row: Row, max_support: int = MAX_SUPPORT) -> SparseDistribution:
    """Return the wire form of the draft distribution for logits [V]: the top tokens, renormalised, in float32."""
    tokens = top_candidates(logits, row.params, max_support)
    scaled = logits[tokens].to(torch.float64) / row.params.temperature
    weights = torch.softmax(scaled, dim=0).to(torch.float32)
    pairs = zip(tokens.tolist(), weights.tolist(), strict=True)
    support = {token: weight for token, weight in pairs if weight > 0}  # a weight can round to 0 in float32
    return SparseDistribution(tuple(support), tuple(support.values()))


def propose(logits: Tensor, rows: Sequence[Row]) -> list[Draft]:
    """Sample one draft token per row from its serialised distribution. Logits are [R, V]; no row may be greedy."""
    distributions = [serialised(logits[i], row) for i, row in enumerate(rows)]

    # The supports differ in size, so they are concatenated, and ``row_ids`` gives each entry's row.
    sizes = [len(distribution.ids) for distribution in distributions]
    row_ids = torch.repeat_interleave(torch.tensor(sizes))
    tokens = torch.tensor([token for distribution in distributions for token in distribution.ids])
    weights = [weight for distribution in distributions for weight in distribution.probabilities]

    exponentials = make_noise(rows, "cpu", STREAM_DRAFT).at(row_ids, tokens)
    scores = torch.log(torch.tensor(weights, dtype=torch.float64)) - torch.log(exponentials)
    best = torch.full((len(rows),), -math.inf, dtype=torch.float64)
    best.scatter_reduce_(0, row_ids, scores, "amax")

    # Ties go to the lowest token id, so losers get an id beyond the vocabulary.
    no_token = logits.shape[1]
    winners = torch.where(scores == best[row_ids], tokens, no_token)
    drawn = torch.full((len(rows),), no_token)
    drawn.scatter_reduce_(0, row_ids, winners, "amin")
    return [Draft(token, distribution) for token, distribution in zip(drawn.tolist(), distributions, strict=True)]


def verify(logits: Tensor, rows: Sequence[Row]) -> list[int]:
    """Return each row's draft token if accepted, otherwise a sample from the residual, which always differs from it.

    Args:
        logits: [R, V].
        rows: R non-greedy rows, each with a draft token and its distribution.
    """
    uniforms = make_noise(rows, "cpu", STREAM_ACCEPT).uniforms().tolist()
    out = []
    rejected = []
    residuals = []
    for i, (row, u) in enumerate(zip(rows, uniforms, strict=True)):
        draft = row.draft
        assert draft is not None, row
        assert draft.distribution is not None, row
        out.append(draft.token)
        p = probabilities(logits[i], row.params)
        draft_index = draft.distribution.ids.index(draft.token)
        target_prob = float(p[draft.token]) if draft.token < p.shape[0] else 0.0
        draft_prob = normalised(draft.distribution)[draft_index]
        if accepts(target_prob, draft_prob, u):
            continue
        residual_probs = residual(p, draft.distribution)
        if not bool(residual_probs.any()):  # p = q up to rounding
            if target_prob > 0:
                continue  # treat as accepted
            residual_probs = p
        rejected.append(i)
        residuals.append(residual_probs)
    if rejected:
        noise = make_noise([rows[i] for i in rejected], logits.device, STREAM_RECOVERY)
        weights = torch.log(torch.stack(residuals))
        temperatures = torch.ones_like(weights[:, 0])  # p and q already include the request's
        drawn = race(weights, temperatures, noise)
        for i, token in zip(rejected, drawn.tolist(), strict=True):
            out[i] = token
    return out
