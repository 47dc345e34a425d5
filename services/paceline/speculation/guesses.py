"""How a model competes with a lookup's guess within the drafter ``auto``."""

from dataclasses import replace

from paceline.common.types.messages import Proposal
from paceline.speculation.requests import DraftRequest, Guess

# The model's gain is estimated before it has run. Running it also tests the guess, and then the better one is sent.
RIVAL_GAIN_SHARE = 0.7  # of the guess's gain, which the model must be expected to beat


def max_tokens_of(request: DraftRequest, model_id: str) -> int:
    """Return the draft length that the request and its guardrails allow a proposer."""
    return min(request.max_tokens, dict(request.proposer_limits).get(model_id, request.max_tokens))


def model_request(request: DraftRequest, max_tokens: int, guess: Guess | None) -> DraftRequest:
    """Return the model's request, with the guess as its hint and the guess's gain to beat."""
    if max_tokens < request.max_tokens:
        request = replace(request, max_tokens=max_tokens)
    if guess is None or not guess.proposal.tokens:
        return request
    return replace(request, hint=guess.proposal.tokens[:max_tokens], alternative_gain=RIVAL_GAIN_SHARE * guess.gain)


def better(request: DraftRequest, draft: Proposal, guess: Guess | None) -> Proposal:
    """Return the proposal with the higher expected gain."""
    # A draft drawn for rejection sampling must be verified whatever its tokens are.
    if guess is None or draft.distributions:
        return draft
    proposal = _judged_by(draft, guess.proposal)
    length, gain = request.prices.best_prefix(proposal.confidence)
    return draft if request.prices.best_prefix(draft.confidence)[1] >= gain else proposal.prefix(length)


def _judged_by(draft: Proposal, guess: Proposal) -> Proposal:
    """Update a guess's confidences with the model's opinion. Where they first differ, at most one can be right."""
    confidence = list(guess.confidence)
    for position, (guessed, drafted, chance) in enumerate(
        zip(guess.tokens, draft.tokens, draft.confidence, strict=False)
    ):
        if guessed != drafted:
            confidence[position] *= 1 - chance
            break
        confidence[position] = max(confidence[position], chance)
    return replace(guess, confidence=tuple(confidence)) if draft.confidence else guess
