"""The tenants' earlier completions, from which the lookup ``continuation`` drafts.

Completions are stored when their session ends. Prompts are not: the lookup ``ngram`` covers them, and each turn of a
chat would store all earlier turns again. A session's memory cost therefore depends only on its completion.

**Rejection mode** requires drafts to be independent of the noise that verifies them (docs/design/drafters.md), which a
completion sampled with the same seed is not. Such a session gets no drafts while a completion with its own noise is
stored. Completions that drafts influenced (rejection mode, relaxed acceptance) are never stored.

**Drafts reveal the text that they come from**: accepted counts confirm a guess, and relaxed acceptance outputs a draft
as it is. A session therefore sees only the completions of its own API key, end user and cache salt, and with relaxed
acceptance none.
"""

import threading
import time
from array import array
from collections import OrderedDict
from collections.abc import Callable, Collection
from functools import partial
from typing import Protocol

from paceline.cache.prefixes.continuations import (
    TAIL_TOKENS,
    Continuation,
    ContinuationScope,
    make_context_digests,
    pack_noise_id,
)
from paceline.common.types.cache_salt import narrow_scope
from paceline.drafters.interface import DraftSession
from paceline.drafters.lookups.completion_index import CompletionIndex

TOKENS_PER_TENANT = 262_144
MAX_TENANTS = 32
TTL_S = 86_400.0
MIN_COMPLETION_TOKENS = 8  # shorter completions are not stored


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
    """Earlier completions, with a quota for each tenant. Thread-safe.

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
        self._lock = threading.Lock()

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
        if index is None:
            return False
        with index.lock:
            return index.add(completion, self._clock(), owner.salt)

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
            with tenant_index.lock:
                tenant_index.expire(self._clock() - self._ttl_s)
        return index


class SessionHistory:
    """A session's access to its caller's completions."""

    def __init__(self, history: CompletionHistory, index: CompletionIndex, session: DraftSession) -> None:
        self.index = index
        self._history = history
        self._session = session
        owner = session.history_owner
        self.salt = narrow_scope(owner, session.cache_salt) if owner else session.cache_salt
        self._owner = ContinuationScope(session.tenant, session.tokenizer, self.salt)
        self._contexts = make_context_digests(session.tokens[: session.prompt_len])
        with index.lock:
            # The start of the completion whose prompt shares the longest prefix with this one, or 0.
            self.similar_start = index.completion_start(self._contexts, self.salt)
            self.is_repeat = bool(index.completion_start(self._contexts[:1], self.salt))
        if not self.is_repeat:
            history.fetch(self._owner, self._contexts)

    def has_same_noise(self) -> bool:
        """Whether a stored completion was sampled with the noise that verifies this session's drafts."""
        return self._session.sampling.rejects and self.index.has_noise(_noise(self._session), self.salt)

    def store_completion(self) -> None:
        session = self._session
        if len(session.tokens) - session.prompt_len >= MIN_COMPLETION_TOKENS and not session.sampling.rejects:
            start = min(session.prompt_len, TAIL_TOKENS)
            tokens = array("I", session.tokens[session.prompt_len - start :])
            self._history.add(self._owner, Continuation(self._contexts, tokens, start, _noise(session)))


def _noise(session: DraftSession) -> bytes:
    return b"" if session.sampling.greedy else pack_noise_id(session.sampling.seed, session.choice)
