"""The serving backend of an MTP head. Its rows are paired with tokens as EAGLE-3's are."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.drafters.hidden.backend import BlockRequest, Drafting, Span
from paceline.drafters.hidden.eagle.backend import BaseEagleBackend, EagleStep
from paceline.drafters.hidden.mtp.network import MtpNetwork

RECENT_TOKENS = 64
MIN_RARE_SHARE = 0.1  # of the recent tokens; with fewer, scoring the rare ones costs more than it gains


class MtpBackend(BaseEagleBackend):
    def __init__(self, network: MtpNetwork) -> None:
        super().__init__(network, network.engine.info.kv_tokens)
        self._head = network

    def reserve(self, session_id: str, positions: int) -> bool:
        engine = self._head.engine
        return positions <= engine.info.context_length and engine.reserve(session_id, positions)

    def free(self, session_id: str) -> None:
        super().free(session_id)
        self._head.engine.free(session_id)

    def begin(self, requests: Sequence[BlockRequest]) -> Drafting:
        return _WithConfidences(super().begin(requests), len(requests))

    def _store(self, spans: Sequence[Span], tokens: Tensor, features: Tensor) -> None:
        self._head.forward(spans, tokens.tolist(), features)

    def _start(self, requests: Sequence[BlockRequest], hidden: Tensor) -> EagleStep:
        with_rare = any(map(self._uses_rare_tokens, requests))

        def run(step: int, previous: Tensor, active: Sequence[int]) -> Tensor:
            ends = [(requests[index].session_id, requests[index].position + step) for index in active]
            spans = [(session_id, end - 1, end) for session_id, end in ends]
            rows = hidden[list(active)] = self._head.forward(spans, previous.tolist(), hidden[list(active)])
            return self._head.logits(rows, with_rare=with_rare)

        return run

    def _uses_rare_tokens(self, request: BlockRequest) -> bool:
        end = request.position + 1
        recent = request.tokens[max(0, end - RECENT_TOKENS) : end]
        return sum(map(self._head.is_rare, recent)) >= MIN_RARE_SHARE * len(recent)


class _WithConfidences:
    """The head has no confidence output, so its highest probability stands in, as for a draft model."""

    def __init__(self, drafting: Drafting, num_sessions: int) -> None:
        self._drafting = drafting
        self._confidences = torch.zeros(drafting.steps, num_sessions)

    @property
    def steps(self) -> int:
        return self._drafting.steps

    def logits(self, step: int, previous: Tensor, active: Sequence[int]) -> Tensor:
        logits = self._drafting.logits(step, previous, active)
        self._confidences[step, list(active)] = logits.float().softmax(-1).amax(-1).nan_to_num().cpu()
        return logits

    def confidence(self, previous: Tensor, /) -> Tensor | None:
        return self._confidences[: len(previous)]
