"""Runs a block drafter in torch, in any dtype. On the CPU it is slower than ``native_backend``."""

from abc import ABC, abstractmethod
from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.drafters.hidden.attention import ContextCache
from paceline.drafters.hidden.backend import BlockRequest, ContextFeatures, DraftSteps
from paceline.drafters.hidden.network import HiddenDrafter
from paceline.engine.kv_cache.pages import BlockTable


class BlockBackend(ABC):
    """A ``DrafterBackend`` that computes all draft positions in one pass. The network is in eval mode."""

    min_context_len = 0

    def __init__(self, network: HiddenDrafter, tokens: int) -> None:
        self.dtype = network.dtype
        self._network = network
        self._table = BlockTable(tokens)
        self._device = network.target_ids.device

    def reserve(self, session_id: str, positions: int) -> bool:
        return self._table.reserve(session_id, positions) is not None

    def free(self, session_id: str) -> None:
        self._table.free(session_id)

    @abstractmethod
    def append(self, chunks: Sequence[ContextFeatures]) -> None: ...

    def begin(self, requests: Sequence[BlockRequest]) -> DraftSteps:
        return BlockDraftSteps(self, requests)

    @abstractmethod
    def block(self, requests: Sequence[BlockRequest]) -> Tensor:
        """Run one block per request, and return the rows that predict tokens, [K, S, H]."""

    def base(self, rows: Tensor) -> Tensor:
        """Apply the LM head: [..., H] → [..., Vd]."""
        return self._network.compute_logits(rows)

    def biased(self, logits: Tensor, previous: Tensor) -> Tensor:
        """Add the Markov head's bias for the previous tokens [S] to logits [S, Vd]."""
        return self._network.add_markov_bias(logits, previous)

    def confidence(self, rows: Tensor, previous: Tensor) -> Tensor | None:
        """Estimate conditional acceptance probabilities, float32 [N], from rows [N, H] and previous tokens [N]."""
        logits = self._network.confidence(rows, previous)
        return None if logits is None else logits.float().sigmoid()


class BlockDraftSteps:
    """Implements ``DraftSteps`` on a ``BlockBackend``."""

    def __init__(self, backend: BlockBackend, requests: Sequence[BlockRequest]) -> None:
        self._backend = backend
        self._rows = backend.block(requests)
        self._base = backend.base(self._rows)

    @property
    def steps(self) -> int:
        return len(self._rows)

    def logits(self, step: int, previous: Tensor, active: Sequence[int]) -> Tensor:
        base = self._base[step]
        return self._backend.biased(base if len(active) == len(base) else base[list(active)], previous)

    def confidence(self, previous: Tensor) -> Tensor | None:
        estimates = self._backend.confidence(self._rows[: len(previous)].flatten(0, 1), previous.flatten())
        return None if estimates is None else estimates.view_as(previous)


class TorchBlockBackend(BlockBackend):
    """For the CPU. Each context is a separate tensor, and the block table only enforces the capacity of ``tokens``."""

    def __init__(self, network: HiddenDrafter, tokens: int) -> None:
        super().__init__(network, tokens)
        self._caches: dict[str, ContextCache] = {}

    def free(self, session_id: str) -> None:
        super().free(session_id)
        self._caches.pop(session_id, None)

    def append(self, chunks: Sequence[ContextFeatures]) -> None:
        for chunk in chunks:
            cache = self._caches.setdefault(chunk.session_id, ContextCache())
            assert chunk.start == len(cache), (chunk.session_id, chunk.start, len(cache))
            positions = torch.arange(chunk.start, chunk.start + len(chunk.features))
            cache.append(*self._network.context_kv(chunk.features, positions))

    def block(self, requests: Sequence[BlockRequest]) -> Tensor:
        anchors = torch.tensor([request.anchor for request in requests])
        positions = torch.tensor([request.position for request in requests])
        caches = [self._caches.get(request.session_id) or ContextCache() for request in requests]
        return self._network.forward_cached(anchors, positions, caches).transpose(0, 1).contiguous()
