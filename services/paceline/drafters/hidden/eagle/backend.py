"""The serving backend of EAGLE-3 drafters.

Context row i needs token i + 1, which the draft worker may receive later than the features of position i. Features are
therefore buffered, and turned into keys and values once, when their token is known. The newest context row predicts the
first draft token. Later steps append draft rows, which are replaced when the target's features arrive.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from paceline.drafters.hidden.attention import ContextCache
from paceline.drafters.hidden.backend import BlockRequest, Drafting, FeatureChunk
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.layers import Attend
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.transfer import index_tensor


@dataclass(slots=True)
class _Context:
    """One session. The cache holds ``num_cached`` rows computed from context features, followed by draft rows."""

    features: Tensor  # [n, H] for the last n positions: all uncached ones, and always the last
    length: int = 0
    num_cached: int = 0
    cache: ContextCache = field(default_factory=ContextCache)

    def uncached_features(self, end: int) -> Tensor:
        first = self.length - len(self.features)
        return self.features[self.num_cached - first : end - first]

    def commit(self, keys: Tensor, values: Tensor) -> None:
        """Replace any draft rows with the next context rows, [n, kv heads, d]."""
        self.cache.truncate(self.num_cached)
        self.cache.append(keys[None], values[None])
        self.num_cached += len(keys)
        num_kept = max(1, self.length - self.num_cached)
        if num_kept < len(self.features):
            self.features = self.features[-num_kept:].clone()


class EagleBackend:
    """A ``DrafterBackend`` in plain torch, for any device and dtype. The network must be in eval mode.

    ``tokens`` limits the total length of all contexts. The block table only enforces that limit; it holds no data.
    """

    def __init__(self, network: EagleDrafter, tokens: int) -> None:
        self._network = network
        self._table = BlockTable(tokens)
        self._contexts: dict[str, _Context] = {}

    @property
    def dtype(self) -> torch.dtype:
        return self._network.dtype

    @property
    def min_context_len(self) -> int:
        return 1  # the first draft token is predicted from a context feature

    def reserve(self, session_id: str, positions: int) -> bool:
        return self._table.reserve(session_id, positions) is not None

    def free(self, session_id: str) -> None:
        self._table.free(session_id)
        self._contexts.pop(session_id, None)

    def append(self, chunks: Sequence[FeatureChunk]) -> None:
        pending = []
        for chunk in chunks:
            context = self._contexts.setdefault(chunk.session_id, _Context(chunk.features[:0]))
            assert chunk.start == context.length, (chunk.session_id, chunk.start, context.length)
            context.features = torch.cat((context.features, chunk.features))
            context.length += len(chunk.features)
            pending.append((context, chunk.tokens, min(context.length, len(chunk.tokens)) - 1))
        self._fill_caches(pending)

    def begin(self, requests: Sequence[BlockRequest]) -> Drafting:
        contexts = [self._contexts[request.session_id] for request in requests]
        assert all(request.position == context.length for request, context in zip(requests, contexts, strict=True)), (
            requests
        )
        self._fill_caches(
            [(context, request.tokens, context.length - 1) for request, context in zip(requests, contexts, strict=True)]
        )
        return _EagleDrafting(self._network, contexts)

    def _fill_caches(self, pending: Sequence[tuple[_Context, Sequence[int], int]]) -> None:
        """For each (context, tokens, end), compute and cache the context rows before ``end``."""
        pending = [(context, tokens, end) for context, tokens, end in pending if context.num_cached < end]
        if not pending:
            return
        tokens = [token for context, known, end in pending for token in known[context.num_cached + 1 : end + 1]]
        features = torch.cat([context.uncached_features(end) for context, _, end in pending])
        device = features.device
        positions = torch.cat([torch.arange(context.num_cached, end, device=device) for context, _, end in pending])
        # A verifier may know more tokens. Any id will do for those, since a wrong one only costs accepted drafts.
        known_ids = index_tensor(tokens, device).clamp_(max=self._network.config.vocab_size - 1)
        keys, values = self._network.keys_values(known_ids, features, positions)
        counts = [end - context.num_cached for context, _, end in pending]
        parts = zip(pending, torch.split(keys, counts), torch.split(values, counts), strict=True)
        for (context, _, _), new_keys, new_values in parts:
            context.commit(new_keys, new_values)


class _EagleDrafting:
    """Step 0 computes each context's last row, which stays cached. Later steps compute draft rows."""

    def __init__(self, network: EagleDrafter, contexts: Sequence[_Context]) -> None:
        self._network = network
        self._contexts = contexts
        for context in contexts:
            context.num_cached = context.length - 1  # a repeated request recomputes the last row
            context.cache.truncate(context.num_cached)
        self._hidden = torch.stack([context.features[-1] for context in contexts])
        self._positions = index_tensor([context.num_cached for context in contexts], self._hidden.device)

    @property
    def steps(self) -> int:
        return self._network.config.draft_tokens

    def logits(self, step: int, previous: Tensor, active: Sequence[int]) -> Tensor:
        indices = index_tensor(active, self._hidden.device)
        contexts = [self._contexts[index] for index in active]
        attend = _append_and_attend([context.cache for context in contexts])
        hidden = self._network.forward(previous, self._hidden[indices], self._positions[indices] + step, attend)
        self._hidden[indices] = hidden
        if step == 0:
            for context in contexts:
                context.num_cached = context.length
        return self._network.compute_logits(hidden)

    def confidence(self, before: Tensor) -> Tensor | None:
        del before
        return None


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
