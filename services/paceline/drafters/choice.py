"""The drafter ``auto``: combines lookups (``ngram``, ``continuation``, ``prediction``) with a model in every round.

Lookups cost almost nothing, so they run first. The model runs only if it is expected to beat the best of them, and gets
that guess as a hint: tokens on which both agree are more likely to be accepted, so it drafts further. The proposal with
the higher expected gain is sent, under the name of the drafter that made it. Both gains follow from their drafters'
records. When drafting ahead, the best lookup is one more path of the model's tree, and the verifier chooses.

In rejection mode the choice is made before the model draws anything. A guardrail can cap or disable each of the
drafters separately, and the others then compete without it.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

from paceline.common.types.messages import EMPTY_PROPOSAL, PREDICTION, Proposal
from paceline.drafters.ahead.lookup_paths import LookupPaths
from paceline.drafters.interface import (
    NO_PREFILL,
    AheadDrafter,
    AheadRequest,
    AheadResult,
    DeferringDrafter,
    DraftedTrees,
    Drafter,
    DraftRequest,
    DraftSession,
    FeatureDrafter,
    Features,
    Guess,
    Lookup,
    LookupDrafter,
    PrefillingDrafter,
    PrefillReport,
)
from paceline.drafters.lookups.records import SessionRecords, new_tables
from paceline.speculation.guesses import better, max_tokens_of, model_request

NAME = "auto"


class ChoiceDrafter:
    """A SharedDrafter: sessions that select the model by name bypass the lookups.

    Args:
        model: must report confidences, and is used by this drafter only. With None, only the lookups compete.
        lookups: at least one. That of predictions comes last.
    """

    name = NAME

    def __init__(self, model: Drafter | None, *lookups: LookupDrafter) -> None:
        assert lookups, "at least one lookup drafter is required"
        self._model = model
        self._lookups = lookups
        self._prefiller = model if isinstance(model, PrefillingDrafter) else None
        self._deferring = model if isinstance(model, DeferringDrafter) else None
        self._ahead = model if isinstance(model, AheadDrafter) and model.drafts_ahead else None
        self.drafts_ahead = self._ahead is not None
        self._tables = new_tables()
        self._sessions: dict[str, SessionRecords] = {}
        self._lookup_paths = LookupPaths(self._search_paths)
        self.model_id = (model or lookups[0]).model_id
        self.needs_features = model is not None and model.needs_features
        self.extra_names = {} if model is None else {model.name: model.model_id}

    @property
    def prefill_pending(self) -> bool:
        return self._prefiller is not None and self._prefiller.prefill_pending

    @property
    def ahead_pending(self) -> bool:
        return self._ahead is not None and self._ahead.ahead_pending

    def is_prefilling(self, session_id: str) -> bool:
        return self._prefiller is not None and self._prefiller.is_prefilling(session_id)

    def prefill(self) -> None:
        if self._prefiller is not None:
            self._prefiller.prefill()

    def take_prefill_report(self) -> PrefillReport:
        return NO_PREFILL if self._deferring is None else self._deferring.take_prefill_report()

    def open(self, session: DraftSession) -> None:
        self._close_lookups(session.session_id)
        if self._model is not None:
            self._model.open(session)
        if session.drafter == self.name:
            for lookup in self._lookups:
                lookup.open(session)
            self._lookup_paths.open(session)
            self._sessions[session.session_id] = SessionRecords(self._tables, session.tokens)

    def close(self, session_id: str) -> None:
        if self._model is not None:
            self._model.close(session_id)
        self._close_lookups(session_id)

    def _close_lookups(self, session_id: str) -> None:
        if self._sessions.pop(session_id, None) is not None:
            for lookup in self._lookups:
                lookup.close(session_id)
            self._lookup_paths.close(session_id)

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        guesses = self._look_up(requests)
        if self._model is None:
            return [guess.proposal.prefix(guess.length) for guess in guesses.values()]
        allowed = [
            model_request(request, max_tokens, guesses.get(request.session_id))
            for request in requests
            if (max_tokens := max_tokens_of(request, self.model_id))
        ]
        proposals = self._model.propose(allowed) if allowed else []
        drafts = {request.session_id: draft for request, draft in zip(allowed, proposals, strict=True)}
        return [
            better(request, drafts.get(request.session_id, EMPTY_PROPOSAL), guesses.get(request.session_id))
            for request in requests
        ]

    def draft_ahead(
        self, requests: Sequence[AheadRequest], clock: Callable[[], float], interrupted: Callable[[], bool]
    ) -> AheadResult:
        assert self._ahead is not None
        disabled = (self.model_id, 0)
        without_model = [request for request in requests if disabled in request.limits.proposer_limits]
        if without_model:
            requests = tuple(request for request in requests if disabled not in request.limits.proposer_limits)
        result = self._ahead.draft_ahead(requests, clock, interrupted)
        trees = DraftedTrees.of(result.trees)
        rows = self._lookup_paths.add_to(trees.rows) if trees.rows else []
        if without_model:
            rows += self._lookup_paths.new_trees(without_model)
        return result._replace(trees=replace(trees, rows=rows)) if rows else result

    def _search_paths(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        return [guess.proposal for guess in self._look_up(requests).values()]

    def _look_up(self, requests: Sequence[DraftRequest]) -> dict[str, Guess]:
        """Begin a round for the sessions that use lookups, and return their best guesses."""
        requests = [request for request in requests if request.session_id in self._sessions]
        guesses = {}
        for request, *found in zip(requests, *(lookup.look_up(requests) for lookup in self._lookups), strict=True):
            records = self._sessions[request.session_id]
            records.begin_round(request.base_len)
            guesses[request.session_id] = _best_guess(request, found, records)
        return guesses


def _best_guess(request: DraftRequest, found: Sequence[Lookup], records: SessionRecords) -> Guess:
    best = None
    for lookup in found:
        if not lookup.proposal.tokens:
            continue
        guess = _score(request, lookup, records)
        if best is None or guess.gain > best.gain or _is_preferred(guess, lookup, found):
            best = guess
    return best or Guess(found[0].proposal, 0, 0.0)


def _is_preferred(guess: Guess, lookup: Lookup, found: Sequence[Lookup]) -> bool:
    """A prediction wins unless another lookup matches better: where it differs from the prompt, that is the edit."""
    if guess.proposal.drafter != PREDICTION or not guess.length:
        return False
    return all(lookup.match_len >= other.match_len for other in found)


def _score(request: DraftRequest, lookup: Lookup, records: SessionRecords) -> Guess:
    proposal, max_tokens = lookup.proposal, request.lookup_length(lookup.match_len)
    if request.proposer_limits:
        max_tokens = min(max_tokens, dict(request.proposer_limits).get(proposal.proposer_model_id, max_tokens))
    if len(proposal.tokens) > max_tokens:
        proposal = proposal.prefix(max_tokens)
    confidence = records.add(lookup.origin, proposal.tokens, lookup.grades)
    scored = Proposal(proposal.tokens, proposal.drafter, proposal.proposer_model_id, confidence, proposal.distributions)
    return Guess(scored, *request.prices.best_prefix(confidence))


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
