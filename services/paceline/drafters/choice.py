"""The drafter ``auto``: combines lookups (``ngram``, ``continuation``) with a model in every round.

Lookups cost almost nothing, so they run first. The model runs only if it is expected to beat the best of them, and gets
that guess as a hint: tokens on which both agree are more likely to be accepted, so it drafts further. The proposal with
the higher expected gain is sent, under the name of the drafter that made it.

In rejection mode the choice is made before the model draws anything. A guardrail can cap or disable each of the
drafters separately, and the others then compete without it.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass, replace

from paceline.drafters.acceptance import AcceptanceTable, SessionAcceptance
from paceline.drafters.interface import (
    Drafter,
    DraftRequest,
    DraftSession,
    FeatureDrafter,
    Features,
    Lookup,
    LookupDrafter,
    PrefillingDrafter,
)
from paceline.types.messages import EMPTY_PROPOSAL, Proposal

NAME = "auto"
_MATCH_EDGES = (3, 4, 6, 9, 17)  # between buckets of a lookup's match length
_MATCH_PRIORS = (0.3, 0.45, 0.55, 0.7, 0.8, 0.92)


@dataclass(slots=True)
class _Session:
    session: DraftSession
    acceptance: tuple[SessionAcceptance, ...]  # one per lookup


@dataclass(slots=True)
class _Guess:
    """A lookup's tokens, how many of them are worth verifying, and their expected net gain."""

    proposal: Proposal
    length: int
    gain: float


class ChoiceDrafter:
    """A SharedDrafter: sessions that select the model by name bypass the lookups.

    Args:
        model: must report confidences, and is used by this drafter only. With None, only the lookups compete.
        lookups: at least one.
    """

    name = NAME

    def __init__(self, model: Drafter | None, *lookups: LookupDrafter) -> None:
        assert lookups, "at least one lookup drafter is required"
        self._model = model
        self._lookups = lookups
        self._prefiller = model if isinstance(model, PrefillingDrafter) else None
        self._tables = tuple(AcceptanceTable(_MATCH_PRIORS) for _ in lookups)
        self._sessions: dict[str, _Session] = {}
        self.model_id = (model or lookups[0]).model_id
        self.needs_features = model is not None and model.needs_features
        self.extra_names = {} if model is None else {model.name: model.model_id}

    @property
    def prefill_pending(self) -> bool:
        return self._prefiller is not None and self._prefiller.prefill_pending

    def is_prefilling(self, session_id: str) -> bool:
        return self._prefiller is not None and self._prefiller.is_prefilling(session_id)

    def prefill(self) -> None:
        if self._prefiller is not None:
            self._prefiller.prefill()

    def open(self, session: DraftSession) -> None:
        self._close_lookups(session.session_id)
        if self._model is not None:
            self._model.open(session)
        if session.drafter == self.name:
            for lookup in self._lookups:
                lookup.open(session)
            self._sessions[session.session_id] = _Session(session, tuple(table.new_session() for table in self._tables))

    def close(self, session_id: str) -> None:
        if self._model is not None:
            self._model.close(session_id)
        self._close_lookups(session_id)

    def _close_lookups(self, session_id: str) -> None:
        if self._sessions.pop(session_id, None) is not None:
            for lookup in self._lookups:
                lookup.close(session_id)

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        auto_requests = [request for request in requests if request.session_id in self._sessions]
        looked_up = zip(auto_requests, *(lookup.look_up(auto_requests) for lookup in self._lookups), strict=True)
        guesses = {request.session_id: self._best_guess(request, found) for request, *found in looked_up}
        if self._model is None:
            return [guess.proposal.prefix(guess.length) for guess in guesses.values()]
        allowed = [
            _model_request(request, max_tokens, guesses.get(request.session_id))
            for request in requests
            if (max_tokens := _max_tokens(request, self.model_id))
        ]
        proposals = self._model.propose(allowed) if allowed else []
        drafts = {request.session_id: draft for request, draft in zip(allowed, proposals, strict=True)}
        return [
            _better(request, drafts.get(request.session_id, EMPTY_PROPOSAL), guesses.get(request.session_id))
            for request in requests
        ]

    def _best_guess(self, request: DraftRequest, found: Sequence[Lookup]) -> _Guess:
        state = self._sessions[request.session_id]
        guesses = []
        for lookup, acceptance in zip(found, state.acceptance, strict=True):
            acceptance.begin_round(state.session.tokens, request.base_len)
            proposal = lookup.proposal
            if request.proposer_limits:
                proposal = proposal.prefix(_max_tokens(request, proposal.proposer_model_id))
            # Every accepted token makes the match one longer.
            matches = enumerate(proposal.tokens, lookup.match_len)
            confidence = tuple(acceptance.add(token, bisect_right(_MATCH_EDGES, length)) for length, token in matches)
            guesses.append(_Guess(replace(proposal, confidence=confidence), *request.prices.best_prefix(confidence)))
        return max(guesses, key=lambda guess: guess.gain)


class FeatureChoiceDrafter(ChoiceDrafter):
    """``auto`` over a FeatureDrafter. Lookups keep drafting while features are missing."""

    def __init__(self, model: FeatureDrafter, *lookups: LookupDrafter) -> None:
        super().__init__(model, *lookups)
        self._features = model

    @property
    def projector(self) -> str:
        return self._features.projector

    @property
    def feature_width(self) -> int:
        return self._features.feature_width

    def feed(self, features: Sequence[Features]) -> None:
        self._features.feed(features)

    def take_evicted(self) -> frozenset[str]:
        return self._features.take_evicted()


def create_auto_drafter(model: Drafter | None, *lookups: LookupDrafter) -> ChoiceDrafter:
    if isinstance(model, FeatureDrafter):
        return FeatureChoiceDrafter(model, *lookups)
    return ChoiceDrafter(model, *lookups)


def _max_tokens(request: DraftRequest, model_id: str) -> int:
    return min(request.max_tokens, dict(request.proposer_limits).get(model_id, request.max_tokens))


def _model_request(request: DraftRequest, max_tokens: int, guess: _Guess | None) -> DraftRequest:
    if max_tokens < request.max_tokens:
        request = replace(request, max_tokens=max_tokens)
    if guess is None or not guess.proposal.tokens:
        return request
    return replace(request, hint=guess.proposal.tokens[:max_tokens], alternative_gain=guess.gain)


def _better(request: DraftRequest, draft: Proposal, guess: _Guess | None) -> Proposal:
    # A draft drawn for rejection sampling must be verified whatever its tokens are.
    if guess is None or draft.distributions or request.prices.best_prefix(draft.confidence)[1] >= guess.gain:
        return draft
    return guess.proposal.prefix(guess.length)
