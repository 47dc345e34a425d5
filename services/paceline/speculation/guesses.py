"""How a model competes with a lookup's guess within the drafter ``auto``."""

from dataclasses import replace

from paceline.speculation.requests import DraftRequest, Guess
from paceline.types.messages import Proposal


def max_tokens_of(request: DraftRequest, model_id: str) -> int:
    """Return the draft length that the request and its guardrails allow a proposer."""
    return min(request.max_tokens, dict(request.proposer_limits).get(model_id, request.max_tokens))


def model_request(request: DraftRequest, max_tokens: int, guess: Guess | None) -> DraftRequest:
    """Return the model's request, with the guess as its hint and the guess's gain to beat."""
    if max_tokens < request.max_tokens:
        request = replace(request, max_tokens=max_tokens)
    if guess is None or not guess.proposal.tokens:
        return request
    return replace(request, hint=guess.proposal.tokens[:max_tokens], alternative_gain=guess.gain)


def better(request: DraftRequest, draft: Proposal, guess: Guess | None) -> Proposal:
    """Return the proposal with the higher expected gain."""
    # A draft drawn for rejection sampling must be verified whatever its tokens are.
    if guess is None or draft.distributions or request.prices.best_prefix(draft.confidence)[1] >= guess.gain:
        return draft
    return guess.proposal.prefix(guess.length)
