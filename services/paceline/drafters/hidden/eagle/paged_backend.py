"""Runs an EAGLE-3 drafter on a GPU: all sessions at once, in shapes that CUDA graphs can capture."""

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.drafters.hidden.backend import BlockRequest, Span
from paceline.drafters.hidden.eagle.backend import BaseEagleBackend, EagleStep
from paceline.drafters.hidden.eagle.network import EagleDrafter
from paceline.drafters.hidden.paged_cache import PagedContextCache
from paceline.engine.graphs import Capture, GraphedFunction, buckets
from paceline.engine.layers.linear import DraftLogits
from paceline.engine.transfer import index_tensor


class PagedEagleBackend(BaseEagleBackend):
    """Implements ``DrafterBackend``. It runs eagerly until ``capture`` is called."""

    def __init__(self, network: EagleDrafter, tokens: int) -> None:
        super().__init__(network, tokens)
        self._network = network
        self._cache = PagedContextCache(self._table, network.config, 1, self.dtype, self._device)
        self._context_kv = GraphedFunction("the drafter's context update", self._compute_context_kv, self._device)
        self._forward = GraphedFunction("the drafter's forward pass", self._compute_forward, self._device)

    def capture(self, capture: Capture, max_sessions: int) -> None:
        config = self._network.config

        def rows(generator: torch.Generator, num_rows: int) -> tuple[Tensor, Tensor]:
            tokens = torch.randint(config.vocab_size, (num_rows,), generator=generator)
            return tokens, torch.randn(num_rows, config.hidden_size, dtype=self.dtype, generator=generator)

        def step(generator: torch.Generator, num_sessions: int, num_tiles: int) -> tuple[Tensor, ...]:
            return *rows(generator, num_sessions), *self._cache.example(generator, num_sessions, num_tiles)

        def context(generator: torch.Generator, num_rows: int) -> tuple[Tensor, ...]:
            return *rows(generator, num_rows), torch.randperm(num_rows, generator=generator)

        self._forward.capture(capture, self._cache.graph_shapes(max_sessions), step)
        per_round = config.draft_tokens + 1
        self._context_kv.capture(capture, [(size * per_round,) for size in buckets(max_sessions)], context)

    def _store(self, spans: Sequence[Span], tokens: Tensor, features: Tensor) -> None:
        positions, slots = self._cache.locate(spans)
        (kv,) = self._context_kv(tokens, features, positions)
        self._cache.write(slots, kv)

    def _start(self, requests: Sequence[BlockRequest], hidden: Tensor) -> EagleStep:
        steps = self._network.config.draft_tokens
        spans = [(request.session_id, request.position - 1, request.position - 1 + steps) for request in requests]
        positions, slots = (column.view(-1, steps) for column in self._cache.locate(spans))
        tiles = self._cache.tiles((session_id, end) for session_id, _, end in spans)

        def run(step: int, previous: Tensor, active: Sequence[int]) -> DraftLogits:
            nonlocal hidden
            # Sessions that dropped out keep their rows, so the tiles stay valid. What they write is never committed.
            indices = None if len(active) == len(requests) else index_tensor(active, self._device)
            if indices is not None:
                previous = previous.new_zeros(len(requests)).index_copy_(0, indices, previous)
            hidden, head_input, kv = self._forward(previous, hidden, tiles, positions[:, step])
            self._cache.write(slots[:, step], kv)
            logits: Tensor = self._network.lm_head(head_input if indices is None else head_input[indices])
            return DraftLogits(logits, ())  # reading confidences would wait for the device

        return run

    def _compute_context_kv(self, tokens: Tensor, features: Tensor, positions: Tensor) -> tuple[Tensor]:
        return (torch.stack(self._network.keys_values(tokens, features, positions), dim=1)[:, None],)

    def _compute_forward(self, tokens: Tensor, hidden: Tensor, tiles: Tensor, positions: Tensor) -> tuple[Tensor, ...]:
        """The LM head is left out: it is one kernel, and its output would need a large buffer in every graph."""
        attention = self._cache.attention(tiles, positions)
        kv = []

        def attend(layer: int, queries: Tensor, keys: Tensor, values: Tensor) -> Tensor:
            kv.append(torch.stack((keys, values), dim=1))
            return attention(layer, queries, keys, values)

        hidden = self._network.forward(tokens, hidden, positions, attend)
        return hidden, self._network.head_input(hidden), torch.stack(kv, dim=1)
