"""Turns a step's logits into tokens: each row is sampled, proposes a draft token, or verifies one."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from paceline.common.types.messages import SparseDistribution
from paceline.engine.sampling import rejection
from paceline.engine.sampling.sampler import NO_TOKEN, FastSampler, Row, process_rows, processed_logits, sample
from paceline.engine.sampling.truncation import candidate_tokens


@dataclass(frozen=True, slots=True)
class SampledTokens:
    """The sampled tokens of R rows, with parallel per-row metadata."""

    tokens: list[int]
    distributions: list[SparseDistribution | None]  # the draft distribution, for proposing rows
    relaxed: list[bool]  # relaxed acceptance kept a draft token that differs from the target's sample

    @classmethod
    def plain(cls, tokens: list[int]) -> SampledTokens:
        return cls(tokens, [None] * len(tokens), [False] * len(tokens))

    def put(self, rows: Sequence[int], part: SampledTokens) -> None:
        for index, row in enumerate(rows):
            self.tokens[row] = part.tokens[index]
            self.distributions[row] = part.distributions[index]
            self.relaxed[row] = part.relaxed[index]


def draw(logits: Tensor, rows: Sequence[Row], fast: FastSampler | None = None) -> SampledTokens:
    """Return one token per row, or NO_TOKEN where every token is masked.

    A proposing row samples a draft token for rejection mode. A row with a draft yields the draft token if it is
    accepted and a different token otherwise. "Equal to the draft" therefore means "accepted" in every mode, and
    ``count_accepted`` serves them all. Greedy rows are sampled in any mode, since they have nothing to reject.

    Args:
        logits: [R, V], any float type and device.
        fast: See ``sampler.sample``.

    Raises:
        FloatingPointError: A row's raw logits contain NaN or no finite value.
    """
    out = _draw_strict(logits, rows, fast)
    for i, row in enumerate(rows):
        if row.draft is not None and row.params.relaxed_acceptance is not None and out.tokens[i] != NO_TOKEN:
            draft = row.draft.token
            if draft != out.tokens[i] and passes_relaxed_threshold(processed_logits(logits[i], row), row, draft):
                out.tokens[i], out.relaxed[i] = draft, True
    return out


def _draw_strict(logits: Tensor, rows: Sequence[Row], fast: FastSampler | None) -> SampledTokens:
    handlers = [_handler_for(row) for row in rows]
    if not any(handlers):  # the usual case, without a copy of the logits
        return SampledTokens.plain(sample(logits, rows, fast).tolist())
    out = SampledTokens.plain([NO_TOKEN] * len(rows))
    plain = [i for i, handler in enumerate(handlers) if handler is None]
    if plain:
        out.put(plain, SampledTokens.plain(sample(logits[plain], [rows[i] for i in plain], fast).tolist()))
    for handler in (_propose, _verify):
        indices = [i for i, row_handler in enumerate(handlers) if row_handler is handler]
        if indices:
            live_indices, live_logits, live_rows = process_rows(logits, rows, indices)
            if live_indices:
                out.put(live_indices, handler(live_logits, live_rows))
    return out


def _handler_for(row: Row) -> Callable[[Tensor, Sequence[Row]], SampledTokens] | None:
    """Return the function that handles the row's processed, finite logits, or None for ordinary sampling."""
    if row.params.greedy:
        return None
    if row.proposes:
        return _propose
    return _verify if row.draft is not None and row.draft.distribution is not None else None


def _propose(logits: Tensor, rows: Sequence[Row]) -> SampledTokens:
    drafts = rejection.propose(logits, rows)
    tokens = [draft.token for draft in drafts]
    return SampledTokens(tokens, [draft.distribution for draft in drafts], [False] * len(rows))


def _verify(logits: Tensor, rows: Sequence[Row]) -> SampledTokens:
    return SampledTokens.plain(rejection.verify(logits, rows))


def passes_relaxed_threshold(logits: Tensor, row: Row, token: int) -> bool:
    """Return whether p(token) >= a · max p, where a is the request's relaxed acceptance threshold.

    p is the distribution after all sampling parameters. For greedy requests the threshold applies at temperature 1.

    Args:
        logits: [V], after logits processing.
    """
    params = row.params
    assert params.relaxed_acceptance is not None, params
    if token >= logits.shape[0]:
        return False
    scaled = logits.to(torch.float64) / (params.temperature or 1.0)
    if not bool(scaled[token] >= scaled.amax() + math.log(params.relaxed_acceptance)):
        return False
    return params.greedy or not row.truncated or bool((candidate_tokens(logits, params) == token).any())
