"""Runs a block drafter in torch, on any device and dtype. It is slower than ``native_backend``."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.drafters.hidden.attention import ContextCache
from paceline.drafters.hidden.backend import BlockDrafting, BlockRequest, Drafting, FeatureChunk
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.engine.kv_cache.pages import BlockTable
from paceline.engine.transfer import index_tensor


class TorchBackend:
    """Implements ``BlockBackend`` for a network in eval mode.

    Each context is a separate tensor. The block table only enforces the total capacity of ``tokens``.
    """

    def __init__(self, network: HiddenDrafter, tokens: int) -> None:
        self._network = network
        self._table = BlockTable(tokens)
        self._caches: dict[str, ContextCache] = {}

    @property
    def dtype(self) -> torch.dtype:
        return self._network.dtype

    @property
    def min_context_len(self) -> int:
        return 0

    def reserve(self, session_id: str, positions: int) -> bool:
        return self._table.reserve(session_id, positions) is not None

    def free(self, session_id: str) -> None:
        self._table.free(session_id)
        self._caches.pop(session_id, None)

    def append(self, chunks: Sequence[FeatureChunk]) -> None:
        for chunk in chunks:
            cache = self._caches.setdefault(chunk.session_id, ContextCache())
            assert chunk.start == len(cache), (chunk.session_id, chunk.start, len(cache))
            positions = torch.arange(chunk.start, chunk.start + len(chunk.features), device=chunk.features.device)
            cache.append(*self._network.context_kv(chunk.features, positions))

    def begin(self, requests: Sequence[BlockRequest]) -> Drafting:
        return BlockDrafting(self, requests)

    def block(self, requests: Sequence[BlockRequest]) -> Tensor:
        device = self._network.target_ids.device
        anchors = index_tensor([request.anchor for request in requests], device)
        positions = index_tensor([request.position for request in requests], device)
        caches = [self._caches.get(request.session_id) or ContextCache() for request in requests]
        return self._network.forward_cached(anchors, positions, caches).transpose(0, 1).contiguous()

    def base(self, rows: Tensor) -> Tensor:
        return self._network.compute_logits(rows)

    def biased(self, logits: Tensor, previous: Tensor) -> Tensor:
        return self._network.add_markov_bias(logits, previous)

    def confidence(self, rows: Tensor, previous: Tensor) -> Tensor | None:
        logits = self._network.confidence(rows, previous)
        return None if logits is None else logits.float().sigmoid()
