"""The lookups ``ngram`` and ``continuation``: they propose what followed earlier occurrences of the last tokens.

``ngram`` searches the prompt and the output, and ``continuation`` the caller's earlier completions. Within ``auto`` one
drafter searches both and ranks their occurrences together. It is named after the source of the best.

In a file with similar lines, the last tokens alone often point to the wrong place. A session therefore remembers the
passage that it last copied, and prefers occurrences near it. It begins with the completion of a similar prompt.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from paceline.common.types.draft_tree import TOKEN_BYTES
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.messages import NGRAM, Proposal
from paceline.drafters.interface import DraftRequest, DraftSession, Lookup
from paceline.drafters.lookups import ranking
from paceline.drafters.lookups.context_index import WINDOW_TOKENS, ContextIndex
from paceline.drafters.lookups.history import CompletionHistory, SessionHistory
from paceline.drafters.lookups.occurrences import MAX_MATCH_TOKENS, Suffix
from paceline.drafters.lookups.ranking import Vote

CONTINUATION = "continuation"
MIN_COPY_TOKENS = 4  # a match this long means that the output is copying a passage
MAX_EDIT_TOKENS = 96  # how far the rest of a passage is looked for, in both its source and the output
NEARBY_CREDIT = 8.0  # matched tokens that an occurrence gains right where the passage would continue
NEARBY_DECAY = 4.0  # tokens by which an edit must shift the passage to halve that credit
EDIT_DECAY = 16.0  # likewise, its length
REPEAT_EVIDENCE = 128  # the match that the completion of the same prompt counts as
WEIGHT_POWER = 3  # of a match's length
MIN_WEIGHT_SHARE = 0.1  # of the heaviest; lighter occurrences do not vote
HISTORY_WEIGHT = 0.4  # of an occurrence in another completion, against one in the session's own text
RECENCY_WEIGHT = 0.9  # of each occurrence, against the next later one
_SOURCES = (NGRAM, CONTINUATION)  # by ``Vote.in_history``


class _Passage(NamedTuple):
    """When the text had ``length`` tokens, it was copying the ``evidence`` tokens before ``end``."""

    in_history: bool
    end: int
    length: int
    evidence: int


# The negated weight, the evidence, the end of the match, its length, and whether it is in the history.
_Candidate = tuple[float, int, int, int, bool]


@dataclass(slots=True)
class _Session:
    session: DraftSession
    context: ContextIndex | None
    history: SessionHistory | None
    passage: _Passage | None = None


class NgramDrafter:
    """Searches the prompt and the output, and also a history if it has one.

    Args:
        min_n, max_n: see ``ContextIndex``.
        window: the number of trailing tokens searched per session.
        history: also receives its sessions' completions.

    Raises:
        InvalidRequest: ``min_n`` is not between 1 and ``max_n``.
    """

    name = model_id = NGRAM
    needs_features = False

    def __init__(
        self, min_n: int = 1, max_n: int = 5, *, window: int = WINDOW_TOKENS, history: CompletionHistory | None = None
    ) -> None:
        if not 1 <= min_n <= max_n:
            raise InvalidRequest("ngram_min", expected=f"1 to ngram_max ({max_n})", got=min_n)
        self.history = history
        self._min_n = min_n
        self._new_context = partial(ContextIndex, min_n=min_n, max_n=max_n, window=window)
        self._sessions: dict[str, _Session] = {}

    def open(self, session: DraftSession) -> None:
        self.close(session.session_id)
        context = self._new_context(session.rewritten_prompt) if self.name == NGRAM else None
        state = self._sessions[session.session_id] = _Session(session, context, None)
        if self.history is None or not session.continuations or session.sampling.relaxed_acceptance is not None:
            return
        if (index := self.history.for_tenant(session.tenant)) is not None:
            state.history = SessionHistory(self.history, index, session)
            if start := state.history.similar_start:
                evidence = REPEAT_EVIDENCE if state.history.is_repeat else MAX_MATCH_TOKENS
                state.passage = _Passage(True, start, session.prompt_len, evidence)

    def close(self, session_id: str) -> None:
        state = self._sessions.pop(session_id, None)
        if state is not None and state.history is not None:
            state.history.store_completion()

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        proposals = []
        for request, found in zip(requests, self.look_up(requests), strict=True):
            confidence = tuple([ranking.GRADE_PRIORS[grade] for grade in found.grades])
            length, _ = request.prices.best_prefix(confidence)
            proposals.append(replace(found.proposal, confidence=confidence).prefix(length))
        return proposals

    def look_up(self, requests: Sequence[DraftRequest]) -> list[Lookup]:
        return [self._look_up(self._sessions[request.session_id], request) for request in requests]

    def _look_up(self, state: _Session, request: DraftRequest) -> Lookup:
        session, context, history = state.session, state.context, state.history
        length = request.base_len
        suffix = Suffix.of(session.tokens, length)
        candidates: list[_Candidate] = []
        if context is not None and (NGRAM, 0) not in request.proposer_limits:
            context.extend(session.tokens, length)
            if context.text_len == length:
                candidates = _weigh(
                    context.tokens, context.find(suffix), suffix, state.passage, length, min_n=self._min_n
                )
        if history is None or (CONTINUATION, 0) in request.proposer_limits:
            votes = _votes(candidates, request, state)
        else:
            with history.index.lock:
                if not history.has_same_noise():
                    found = history.index.find(suffix, history.salt)
                    candidates += _weigh(history.index.tokens, found, suffix, state.passage, length, in_history=True)
                votes = _votes(candidates, request, state)
        if not votes:
            return Lookup(Proposal((), self.name, self.model_id), 0)
        draft, grades, best = ranking.elect(votes)
        if best.match_len >= MIN_COPY_TOKENS:
            state.passage = _Passage(best.in_history, best.end, length, best.evidence)
        name = _SOURCES[best.in_history]
        proposal = Proposal(draft, name, name, distributions=session.one_hot(draft))
        return Lookup(proposal, best.evidence, grades, _origin(best, history))


class ContinuationDrafter(NgramDrafter):
    """Searches only the history."""

    name = model_id = CONTINUATION

    def __init__(self, history: CompletionHistory) -> None:
        super().__init__(history=history)


def _origin(best: Vote, history: SessionHistory | None) -> str:
    if history is None or not best.in_history:
        return NGRAM
    if history.is_repeat:
        return "same prompt"
    return "similar prompt" if best.evidence > best.match_len else CONTINUATION


def _weigh(
    tokens: Sequence[int],
    found: set[int],
    suffix: Suffix,
    passage: _Passage | None,
    length: int,
    *,
    min_n: int = 1,
    in_history: bool = False,
) -> list[_Candidate]:
    if passage is None or passage.in_history != in_history or (num_new := length - passage.length) < 0:
        credit_by_end = {}
    else:
        credit_by_end = _credits(passage, tokens, suffix, num_new)
        found.update(credit_by_end)
    if not found:
        return []
    ends = sorted(found, reverse=True)
    candidates = []
    factor = -HISTORY_WEIGHT if in_history else -1.0
    for end, match_len in zip(ends, suffix.match_lengths(tokens, ends), strict=True):
        if match_len >= min_n:
            evidence = match_len
            if end in credit_by_end:
                evidence = max(match_len, min(match_len, MIN_COPY_TOKENS) + credit_by_end[end])
            candidates.append((factor * evidence**WEIGHT_POWER, evidence, end, match_len, in_history))
            factor *= RECENCY_WEIGHT
    return candidates


def _credits(passage: _Passage, tokens: Sequence[int], suffix: Suffix, num_new: int) -> dict[int, int]:
    """Return the places where the passage may continue, with the matched tokens that each gains for that."""
    expected = passage.end + num_new
    is_aligned = expected < len(tokens) and tokens[expected - 1] == suffix.tokens[-1]
    if is_aligned and suffix.match_lengths(tokens, [expected])[0] >= min(num_new, len(suffix.tokens)):
        return {expected: passage.evidence + num_new - MIN_COPY_TOKENS}
    if num_new > MAX_EDIT_TOKENS:
        return {}
    source = bytes(tokens[passage.end : expected + MAX_EDIT_TOKENS])
    last = suffix.tokens[-1].to_bytes(TOKEN_BYTES, "little")
    middle = TOKEN_BYTES * num_new
    credit = NEARBY_CREDIT / (1 + num_new / EDIT_DECAY)
    offsets = source.rfind(last, 0, middle), source.find(last, middle)
    ends = [passage.end + offset // TOKEN_BYTES + 1 for offset in offsets if not offset % TOKEN_BYTES]
    return {end: round(credit / (1 + abs(end - expected) / NEARBY_DECAY)) for end in ends}


def _votes(candidates: list[_Candidate], request: DraftRequest, state: _Session) -> list[Vote]:
    """Return them heaviest first. The best match sets the draft's length."""
    candidates.sort()
    votes: dict[bytes, Vote] = {}
    min_weight = 0.0
    count = 0
    for negated_weight, evidence, end, match_len, in_history in candidates:
        if -negated_weight < min_weight:
            break
        if not votes:
            count = request.lookup_length(evidence)
        if in_history:
            assert state.history is not None
            following = state.history.index.following(end, count, state.history.salt)
        else:
            assert state.context is not None
            following = state.context.following(end, count)
        if (vote := votes.get(following)) is not None:
            vote.weight -= negated_weight
            vote.count += 1
        elif following:
            min_weight = min_weight or -negated_weight * MIN_WEIGHT_SHARE
            votes[following] = Vote(following, -negated_weight, evidence, end, match_len, in_history)
    return list(votes.values())
