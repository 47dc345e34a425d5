"""Judges whether a token is the target's own sample up to rounding, from another engine's top logprobs."""

import math
from collections.abc import Mapping

import torch
from paceline.common.types.params import SamplingParams
from paceline.engine.sampling.noise import Noise

NUCLEUS_MARGIN = 0.05  # rounding can move the edge of the nucleus by this much probability


def shortfall(token: int, logprobs: Mapping[int, float], params: SamplingParams, position: int) -> float:
    """Return how much higher the token's logit would have to be for it to be sampled; 0 if it is the sample.

    Args:
        logprobs: The reference's top tokens at this position, and ``token``.
        position: The output position, which selects the noise.
    """
    if params.greedy:
        return max(logprobs.values()) - logprobs[token]
    ranked = sorted(logprobs, key=logprobs.__getitem__, reverse=True)
    ids = torch.tensor(ranked)
    noise = Noise([params.seed], [0], [position]).at(torch.zeros_like(ids), ids).tolist()
    scores = {rival: logprobs[rival] - params.temperature * math.log(e) for rival, e in zip(ranked, noise, strict=True)}
    # Rivals are the tokens that are certainly in the nucleus. The unseen tail only adds to the total.
    weights = [math.exp(logprobs[rival] / params.temperature) for rival in ranked]
    limit = (params.top_p - NUCLEUS_MARGIN) * sum(weights)
    rivals = [rival for rank, rival in enumerate(ranked) if sum(weights[:rank]) < limit]
    return max(0.0, *(scores[rival] - scores[token] for rival in rivals))
