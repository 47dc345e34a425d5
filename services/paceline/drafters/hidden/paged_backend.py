"""Runs a block drafter on a GPU: all sessions at once, in shapes that CUDA graphs can capture."""

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.drafters.hidden.backend import BlockRequest, ContextFeatures
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.drafters.hidden.paged_cache import PagedContextCache
from paceline.drafters.hidden.torch_backend import BlockBackend
from paceline.engine.graphs import Capture, GraphedFunction, buckets
from paceline.engine.transfer import index_tensor, upload

_MAX_APPEND_ROWS = 4096  # bounds the temporary memory when many prompts arrive together


class PagedBackend(BlockBackend):
    """It runs eagerly until ``capture`` is called."""

    def __init__(self, network: HiddenDrafter, tokens: int) -> None:
        super().__init__(network, tokens)
        config = network.config
        self._cache = PagedContextCache(self._table, config, config.num_hidden_layers, self.dtype, self._device)
        self._context_kv = GraphedFunction("the drafter's context update", self._compute_context_kv, self._device)
        self._forward = GraphedFunction("the drafter's forward pass", self._compute_forward, self._device)

    def capture(self, capture: Capture, max_sessions: int) -> None:
        config = self._network.config

        def blocks(generator: torch.Generator, num_sessions: int, num_tiles: int) -> tuple[Tensor, ...]:
            anchors = torch.randint(config.vocab_size, (num_sessions,), generator=generator)
            return anchors, *self._cache.example(generator, num_sessions, num_tiles)

        def context(generator: torch.Generator, num_rows: int) -> tuple[Tensor, ...]:
            features = torch.randn(num_rows, config.hidden_size, dtype=self.dtype, generator=generator)
            return features, torch.randperm(num_rows, generator=generator)

        self._forward.capture(capture, self._cache.graph_shapes(max_sessions), blocks)
        per_round = config.draft_tokens + 1
        self._context_kv.capture(capture, [(size * per_round,) for size in buckets(max_sessions)], context)

    def append(self, chunks: Sequence[ContextFeatures]) -> None:
        spans = [(chunk.session_id, chunk.start, chunk.start + len(chunk.features)) for chunk in chunks]
        positions, slots = self._cache.locate(spans)
        features = torch.cat([chunk.features for chunk in chunks])
        for start in range(0, len(features), _MAX_APPEND_ROWS):
            rows = slice(start, start + _MAX_APPEND_ROWS)
            (kv,) = self._context_kv(upload(features[rows], self._device), positions[rows])
            self._cache.write(slots[rows], kv)

    def block(self, requests: Sequence[BlockRequest]) -> Tensor:
        anchors, positions = index_tensor([(request.anchor, request.position) for request in requests], self._device).T
        tiles = self._cache.tiles((request.session_id, request.position) for request in requests)
        (rows,) = self._forward(anchors, tiles, positions)
        return rows.transpose(0, 1).contiguous()

    def _compute_context_kv(self, features: Tensor, positions: Tensor) -> tuple[Tensor]:
        return (torch.stack(self._network.context_kv(features, positions), dim=2).transpose(0, 1),)

    def _compute_forward(self, anchors: Tensor, tiles: Tensor, positions: Tensor) -> tuple[Tensor]:
        return (self._network.forward(anchors, positions, self._cache.attention(tiles, positions)),)
