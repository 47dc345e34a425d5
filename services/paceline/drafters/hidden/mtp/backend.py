"""The serving backend of an MTP head. Its rows are paired with tokens as EAGLE-3's are."""

from collections.abc import Sequence

import torch
from torch import Tensor

from paceline.drafters.hidden.backend import BlockRequest, Span, next_rows
from paceline.drafters.hidden.eagle.backend import BaseEagleBackend, EagleStep
from paceline.drafters.hidden.mtp.config import DRAFT_TOKENS
from paceline.drafters.hidden.mtp.network import MtpNetwork
from paceline.engine.layers.linear import DraftLogits
from paceline.engine.transfer import upload


class MtpBackend(BaseEagleBackend):
    # Each pass reads the whole layer, so the rows of a round's accepted drafts wait for the next draft's first pass.
    _max_waiting_rows = DRAFT_TOKENS

    def __init__(self, network: MtpNetwork) -> None:
        super().__init__(network, network.engine.info.kv_tokens)
        self._head = network

    def reserve(self, session_id: str, positions: int) -> bool:
        engine = self._head.engine
        return positions <= engine.info.context_length and engine.reserve(session_id, positions)

    def free(self, session_id: str) -> None:
        super().free(session_id)
        self._head.engine.free(session_id)

    def _store(self, spans: Sequence[Span], tokens: Tensor, features: Tensor) -> None:
        self._head.forward(spans, tokens.tolist(), features)

    def _start(self, requests: Sequence[BlockRequest], hidden: Tensor) -> EagleStep:
        last_active: Sequence[int] = ()  # the sessions of ``hidden``

        def run(step: int, previous: Tensor, active: Sequence[int]) -> DraftLogits:
            nonlocal hidden, last_active
            drafting = [requests[index] for index in active]
            if step:
                if len(active) < len(last_active):
                    hidden = hidden[[last_active.index(index) for index in active]]
                spans = [(one.session_id, one.position + step - 1, one.position + step) for one in drafting]
                hidden = self._head.forward(spans, previous.tolist(), hidden)
            else:
                hidden = self._first_pass(drafting, previous.tolist())
            last_active = active
            return self._head.logits(hidden, next_rows(drafting))

        return run

    def _first_pass(self, requests: Sequence[BlockRequest], anchors: Sequence[int]) -> Tensor:
        """Compute all uncached rows, and return the output of each context's last."""
        spans = []
        tokens = []
        features = []
        for request, anchor in zip(requests, anchors, strict=True):
            context = self._contexts[request.session_id]
            spans.append((request.session_id, context.num_cached, context.length))
            tokens += [*self._uncached_tokens(context, request.tokens, context.length - 1), anchor]
            features.append(context.uncached_features(context.length))
        return self._head.forward(spans, tokens, upload(torch.cat(features), self._device))
