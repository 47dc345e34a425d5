"""The serving backend of EAGLE-3 drafters.

Context row i needs token i + 1, which the draft worker may receive later than the features of position i. Features are
therefore buffered, and turned into keys and values once, when their token is known. The newest context row predicts the
first draft token. Later steps append draft rows, which are replaced when the target's features arrive.
"""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from paceline.drafters.hidden.attention import ContextCache
from paceline.drafters.hidden.backend import BlockRequest, ContextFeatures, DrafterNetwork, DraftSteps, Span, next_rows
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.layers import Attend
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.layers.linear import DraftHead, DraftLogits, exact_head
from paceline.engine.sampling.sampler import Row
from paceline.engine.transfer import upload

EagleStep = Callable[[int, Tensor, Sequence[int]], DraftLogits]
"""Computes and caches one row per active session. It has the arguments of ``DraftSteps.logits``."""


@dataclass(slots=True)
class _Context:
    """One session. The cache holds ``num_cached`` rows computed from context features, followed by draft rows."""

    session_id: str
    features: Tensor  # [n, H] on the CPU, for the last n positions: all uncached ones, and always the last
    length: int = 0
    num_cached: int = 0

    def uncached_features(self, end: int) -> Tensor:
        first = self.length - len(self.features)
        return self.features[self.num_cached - first : end - first]

    def mark_cached(self, end: int) -> None:
        self.num_cached = end
        num_kept = max(1, self.length - self.num_cached)
        if num_kept < len(self.features):
            self.features = self.features[-num_kept:].clone()


class BaseEagleBackend(ABC):
    """The part of ``DrafterBackend`` that does not depend on how keys and values are stored.

    The network must be in eval mode. ``tokens`` limits the total length of all contexts.
    """

    min_context_len = 1  # the first draft token is predicted from a context feature
    _max_waiting_rows = 0  # before a context's last row; the first draft step must compute those that are uncached

    def __init__(self, network: DrafterNetwork, tokens: int) -> None:
        self._config = network.config
        self.dtype = network.dtype
        self._device = network.target_ids.device
        self._table = BlockTable(tokens)
        self._contexts: dict[str, _Context] = {}

    def reserve(self, session_id: str, positions: int) -> bool:
        return self._table.reserve(session_id, positions) is not None

    def free(self, session_id: str) -> None:
        self._table.free(session_id)
        self._contexts.pop(session_id, None)

    def append(self, chunks: Sequence[ContextFeatures]) -> None:
        pending = []
        for chunk in chunks:
            context = self._contexts.setdefault(chunk.session_id, _Context(chunk.session_id, chunk.features[:0]))
            assert chunk.start == context.length, (chunk.session_id, chunk.start, context.length)
            context.features = torch.cat((context.features, chunk.features))
            context.length += len(chunk.features)
            pending.append((context, chunk.tokens, min(context.length, len(chunk.tokens)) - 1))
        self._fill_caches(pending)

    def begin(self, requests: Sequence[BlockRequest]) -> DraftSteps:
        contexts = [self._contexts[request.session_id] for request in requests]
        assert all(request.position == context.length for request, context in zip(requests, contexts, strict=True)), (
            requests
        )
        self._fill_caches(
            [(context, request.tokens, context.length - 1) for request, context in zip(requests, contexts, strict=True)]
        )
        for context in contexts:
            context.num_cached = min(context.num_cached, context.length - 1)  # a repeated request recomputes that row
        hidden = upload(torch.stack([context.features[-1] for context in contexts]), self._device)
        return _EagleDraftSteps(self._config.draft_tokens, contexts, self._start(requests, hidden))

    def _fill_caches(self, pending: Sequence[tuple[_Context, Sequence[int], int]]) -> None:
        """For each (context, tokens, end), compute and cache the context rows before ``end``, unless they can wait."""
        limit = self._max_waiting_rows
        pending = [(context, tokens, end) for context, tokens, end in pending if end - context.num_cached > limit]
        if not pending:
            return
        tokens = [token for context, known, end in pending for token in self._uncached_tokens(context, known, end)]
        features = torch.cat([context.uncached_features(end) for context, _, end in pending])
        spans = [(context.session_id, context.num_cached, end) for context, _, end in pending]
        self._store(spans, upload(torch.tensor(tokens), self._device), upload(features, self._device))
        for context, _, end in pending:
            context.mark_cached(end)

    def _uncached_tokens(self, context: _Context, known: Sequence[int], end: int) -> list[int]:
        # A verifier may know more tokens. Any id will do for those, since a wrong one only costs accepted drafts.
        last_id = self._config.vocab_size - 1
        return [min(token, last_id) for token in known[context.num_cached + 1 : end + 1]]

    @abstractmethod
    def _store(self, spans: Sequence[Span], tokens: Tensor, features: Tensor) -> None:
        """Compute and cache the context rows of the spans, which replace any draft rows."""

    @abstractmethod
    def _start(self, requests: Sequence[BlockRequest], hidden: Tensor) -> EagleStep:
        """Prepare to draft from the last feature of each context, [S, H]."""


class EagleBackend(BaseEagleBackend):
    """For the CPU. Each context is a separate tensor, and the block table only enforces the capacity."""

    def __init__(self, network: EagleDrafter, tokens: int, head: DraftHead | None = None) -> None:
        super().__init__(network, tokens)
        self._network = network
        self._exact_head = exact_head(network.lm_head)
        self._head = head or self._exact_head
        self._caches: defaultdict[str, ContextCache] = defaultdict(ContextCache)

    def free(self, session_id: str) -> None:
        super().free(session_id)
        self._caches.pop(session_id, None)

    def _store(self, spans: Sequence[Span], tokens: Tensor, features: Tensor) -> None:
        positions = torch.cat([torch.arange(start, end) for _, start, end in spans])
        keys, values = self._network.keys_values(tokens, features, positions)
        counts = [end - start for _, start, end in spans]
        parts = zip(spans, torch.split(keys, counts), torch.split(values, counts), strict=True)
        for (session_id, start, _), new_keys, new_values in parts:
            self._caches[session_id].truncate(start)
            self._caches[session_id].append(new_keys[None], new_values[None])

    def _start(self, requests: Sequence[BlockRequest], hidden: Tensor) -> EagleStep:
        caches = [self._caches[request.session_id] for request in requests]
        for cache, request in zip(caches, requests, strict=True):
            cache.truncate(request.position - 1)
        positions = torch.tensor([len(cache) for cache in caches])

        def run(step: int, previous: Tensor, active: Sequence[int]) -> DraftLogits:
            indices = torch.tensor(active, dtype=torch.int64)
            attend = _append_and_attend([caches[index] for index in active])
            rows = self._network.forward(previous, hidden[indices], positions[indices] + step, attend)
            hidden[indices] = rows
            return self._logits(self._network.head_input(rows), next_rows([requests[index] for index in active]))

        return run

    def _logits(self, hidden: Tensor, rows: Sequence[Row]) -> DraftLogits:
        if self._network.vocabulary.size == self._config.vocab_size:
            return self._head(hidden, rows)
        # Noise and masks go by the target's token ids, so they cannot guide a shortlist of other ids.
        is_processed = any(row.logits_processor is not None for row in rows)
        return (self._exact_head if is_processed else self._head)(hidden, ())


@dataclass(frozen=True, slots=True)
class _EagleDraftSteps:
    """Step 0 computes each context's last row, which stays cached. Later steps compute draft rows."""

    steps: int
    contexts: Sequence[_Context]
    run: EagleStep
    confidences: list[list[float]] = field(default_factory=list)  # by step and session, if the steps give any

    def logits(self, step: int, previous: Tensor, active: Sequence[int]) -> Tensor:
        logits, confidences = self.run(step, previous, active)
        if confidences:
            by_session = dict(zip(active, confidences, strict=True))
            self.confidences.append([by_session.get(index, 0.0) for index in range(len(self.contexts))])
        if step == 0:
            for index in active:
                self.contexts[index].mark_cached(self.contexts[index].length)
        return logits

    def confidence(self, before: Tensor) -> Tensor | None:
        return torch.tensor(self.confidences[: len(before)]) if self.confidences else None


def _append_and_attend(caches: Sequence[ContextCache]) -> Attend:
    """Return attention for one row per session, which is first appended to that session's cache."""

    def attend(layer: int, queries: Tensor, keys: Tensor, values: Tensor) -> Tensor:
        heads, dim = queries.shape[1:]
        kv_heads = keys.shape[1]
        scaled = (queries * dim**-0.5).view(-1, kv_heads, heads // kv_heads, dim)
        out = torch.empty_like(scaled)
        for index, cache in enumerate(caches):
            cache.append(keys[None, index : index + 1], values[None, index : index + 1])
            cached_keys, cached_values = cache.layer(layer)
            scores = torch.matmul(scaled[index], cached_keys.permute(1, 2, 0))
            probs = torch.softmax(scores, dim=-1, dtype=torch.float32).to(values.dtype)
            torch.matmul(probs, cached_values.transpose(0, 1), out=out[index])
        return out.view(-1, heads, dim)

    return attend
