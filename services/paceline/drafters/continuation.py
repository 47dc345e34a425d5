"""The continuation drafter: drafts from the tenant's earlier completions of the same or a similar prompt.

A session starts at the completion whose prompt shares the longest prefix with its own, and follows it while they match.
After a mismatch it resumes wherever its last tokens occur in any of the tenant's completions, or near the mismatch, as
when only a name differs. New text has short matches everywhere, so a draft is only as long as the match before it, plus
**credit** earned by tokens that matched earlier.

Completions are stored when their session ends. Prompts are not: the ngram drafter covers them, and each turn of a chat
would store all earlier turns again. A session's memory cost therefore depends only on its completion.

**Rejection mode** requires drafts to be independent of the noise that verifies them (docs/design/drafters.md), which a
completion sampled with the same seed is not. Such a session gets no drafts while a completion with its own noise is
stored. Completions that drafts influenced (rejection mode, relaxed acceptance) are never stored.
"""

from __future__ import annotations

import threading
import time
from array import array
from collections import OrderedDict
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from paceline.drafters.completion_index import NGRAM_SIZE, CompletionIndex
from paceline.drafters.interface import DraftRequest, DraftSession, Lookup
from paceline.prefix_cache.continuations import (
    TAIL_TOKENS,
    Continuation,
    ContinuationScope,
    make_context_digests,
    pack_noise_id,
)
from paceline.types.messages import Proposal
from paceline.types.params import SamplingParams

NAME = "continuation"
TOKENS_PER_TENANT = 262_144
MAX_TENANTS = 32
TTL_S = 86_400.0
MIN_COMPLETION_TOKENS = 8  # shorter completions are not stored
CONFIDENT_MATCH_TOKENS = 16  # a match this long is followed without searching for a better one
MAX_CREDIT = 32
MAX_WEAK_MATCH_DRAFTS = 3  # draft length limit while the current match is shorter than NGRAM_SIZE


class RemoteHistory(Protocol):
    """Completions shared between workers. Thread-safe and non-blocking; failures are silent."""

    def publish(self, owner: ContinuationScope, completion: Continuation) -> None:
        """Offer a new completion to other workers."""
        ...

    def fetch(
        self, owner: ContinuationScope, contexts: tuple[bytes, ...], on_found: Callable[[Continuation], object]
    ) -> None:
        """Call ``on_found``, from any thread, with a completion of the longest known context, if there is one."""
        ...


class CompletionHistory:
    """Earlier completions, isolated by tenant and cache salt. Thread-safe.

    Args:
        max_tenants: beyond this, the least recently used tenant is evicted.
        ttl_s: lifetime of a completion.
        excluded_tenants: their completions are neither stored nor used for drafts.
        remote: other workers' completions, if they are shared.
        clock: monotonic seconds.
    """

    def __init__(
        self,
        *,
        tokens_per_tenant: int = TOKENS_PER_TENANT,
        max_tenants: int = MAX_TENANTS,
        ttl_s: float = TTL_S,
        excluded_tenants: Collection[str] = (),
        remote: RemoteHistory | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._tokens_per_tenant = tokens_per_tenant
        self._max_tenants = max_tenants
        self._ttl_s = ttl_s
        self._excluded_tenants = frozenset(excluded_tenants)
        self._remote = remote
        self._clock = clock
        self._tenants: OrderedDict[str, CompletionIndex] = OrderedDict()  # least recently used first
        self._lock = threading.Lock()  # serialises writers

    def for_tenant(self, tenant: str) -> CompletionIndex | None:
        """Return a tenant's unexpired completions, or None if the tenant is excluded."""
        with self._lock:
            return self._get_index(tenant)

    def add(self, owner: ContinuationScope, completion: Continuation) -> None:
        """Store a completion, and publish it if it is new."""
        if self._store(owner, completion) and self._remote is not None:
            self._remote.publish(owner, completion)

    def fetch(self, owner: ContinuationScope, contexts: tuple[bytes, ...]) -> None:
        """Fetch a remote completion of a prompt or its prefix in the background, and store it."""
        if self._remote is not None:
            self._remote.fetch(owner, contexts, partial(self._store, owner))

    def _store(self, owner: ContinuationScope, completion: Continuation) -> bool:
        with self._lock:
            index = self._get_index(owner.tenant)
            return index is not None and index.add(completion, self._clock(), owner.cache_salt)

    def _get_index(self, tenant: str) -> CompletionIndex | None:
        if tenant in self._excluded_tenants:
            return None
        index = self._tenants.get(tenant)
        if index is None:
            index = self._tenants[tenant] = CompletionIndex(self._tokens_per_tenant)
            if len(self._tenants) > self._max_tenants:
                self._tenants.popitem(last=False)
        self._tenants.move_to_end(tenant)
        for tenant_index in self._tenants.values():  # nothing else expires an inactive tenant's completions
            tenant_index.expire(self._clock() - self._ttl_s)
        return index


@dataclass(slots=True)
class _Cursor:
    """A session's cursor in the index: ``position`` corresponds to the session's first ``length`` tokens."""

    session: DraftSession
    contexts: tuple[bytes, ...]
    index: CompletionIndex
    position: int
    length: int
    credit: int  # mismatched tokens tolerated before the completion is abandoned

    def has_same_noise(self) -> bool:
        """Whether a stored completion was sampled with the noise that verifies this session's drafts."""
        return self.session.sampling.rejects and self.index.has_noise(_noise(self.session))

    def look_up(self, text: Sequence[int], length: int, max_tokens: int) -> tuple[tuple[int, ...], int]:
        """Return up to ``max_tokens`` drafts after ``text[:length]``, and the match length."""
        index, salt = self.index, self.session.cache_salt
        num_new = length - self.length
        position = self.position + num_new if self.position else 0
        match_len = index.match_length(text, length, position, salt)
        self.credit = (
            min(MAX_CREDIT, self.credit + min(match_len, num_new)) if match_len else max(0, self.credit - num_new)
        )
        if match_len < CONFIDENT_MATCH_TOKENS:
            candidate, candidate_len = index.find(text, length, salt)
            if candidate_len > max(match_len, self.credit // 4):  # more credit requires a longer match to switch
                position = candidate
                match_len = candidate_len
        max_draft_len = match_len + self.credit
        if match_len < NGRAM_SIZE:
            max_draft_len = min(self.credit, MAX_WEAK_MATCH_DRAFTS)
            position = index.realign(position, text[length - 1], salt) if max_draft_len and position else 0
            if not index.match_length(text, length, position, salt):  # probably inside a name or number that continues
                max_draft_len = 0
        self.position = position
        self.length = length
        return index.tokens_at(position, min(max_tokens, max_draft_len), salt), match_len


class ContinuationDrafter:
    """Drafts from a completion history, and adds its sessions' completions to it."""

    name = NAME
    model_id = NAME
    needs_features = False

    def __init__(self, history: CompletionHistory) -> None:
        self.history = history
        self._sessions: dict[str, _Cursor | None] = {}  # None if the session opted out

    def open(self, session: DraftSession) -> None:
        self.close(session.session_id)
        index = self.history.for_tenant(session.tenant) if session.continuations else None
        cursor = None
        if index is not None:
            contexts = make_context_digests(session.tokens[: session.prompt_len])
            position = index.completion_start(contexts, session.cache_salt)
            credit = MAX_CREDIT if position else 0
            if not index.completion_start(contexts[:1], session.cache_salt):
                self.history.fetch(ContinuationScope(session.tenant, session.tokenizer, session.cache_salt), contexts)
            cursor = _Cursor(session, contexts, index, position, session.prompt_len, credit)
        self._sessions[session.session_id] = cursor

    def close(self, session_id: str) -> None:
        cursor = self._sessions.pop(session_id, None)
        if cursor is None:
            return
        session = cursor.session
        tokens = session.tokens
        prompt_len = session.prompt_len
        sampling = session.sampling
        if len(tokens) - prompt_len >= MIN_COMPLETION_TOKENS and _is_draft_independent(sampling):
            start = min(prompt_len, TAIL_TOKENS)
            completion = array("I", tokens[prompt_len - start :])
            owner = ContinuationScope(session.tenant, session.tokenizer, session.cache_salt)
            self.history.add(owner, Continuation(cursor.contexts, completion, start, _noise(session)))

    def propose(self, requests: Sequence[DraftRequest]) -> list[Proposal]:
        return [found.proposal for found in self.look_up(requests)]

    def look_up(self, requests: Sequence[DraftRequest]) -> list[Lookup]:
        return [self._look_up(self._sessions[request.session_id], request) for request in requests]

    def _look_up(self, cursor: _Cursor | None, request: DraftRequest) -> Lookup:
        draft: tuple[int, ...] = ()
        match_len = 0
        if cursor is not None and not cursor.has_same_noise():
            draft, match_len = cursor.look_up(cursor.session.tokens, request.base_len, request.lookup_limit)
            if cursor.has_same_noise():  # another thread stored it during the lookup
                draft = ()
                match_len = 0
        one_hot = cursor.session.one_hot(draft) if cursor else ()
        return Lookup(Proposal(draft, self.name, self.model_id, distributions=one_hot), match_len)


def _is_draft_independent(sampling: SamplingParams) -> bool:
    """Whether drafts cannot influence the completion."""
    return not sampling.rejects and sampling.relaxed_acceptance is None


def _noise(session: DraftSession) -> bytes:
    return b"" if session.sampling.greedy else pack_noise_id(session.sampling.seed, session.choice)
