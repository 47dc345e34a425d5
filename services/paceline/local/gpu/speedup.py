"""Estimates what a head or a draft model gains on GPUs, from their step times and an acceptance rate."""

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

from paceline.engine.loader.footprint import Footprint
from paceline.local.draft_ranking import DraftOption, tokens_per_round
from paceline.local.gpu.cards import Card
from paceline.local.gpu.step_time import GpuModel
from paceline.vllm_adapter.widths import MAX_GRAPH_ROWS

TYPICAL_CONTEXT_TOKENS = 1000
_WAITING_TRIPS_S = 0.0025  # assumed for the four messages of a round that waits for a draft worker
_POOL_DOUBLING_S = 0.0011  # from `python -m bench pools`; its best fit would overrate some pools by a quarter
_LAYER_WEIGHTS_PER_SQUARED_WIDTH = 12
_VALUE_BYTES = 2


class HeadKind(NamedTuple):
    """The usual shape of a kind of head, which is needed before one is downloaded."""

    num_tokens: int  # that it drafts in a step
    acceptance: float  # of a token whose predecessors were accepted; from published accepted lengths on chat
    layers: int
    vocab_size: int = 0  # 0 is the target's
    drafts_at_once: bool = False


HEAD_KINDS = {  # by vLLM's name of the method
    "mtp": HeadKind(num_tokens=3, acceptance=0.75, layers=1),
    "eagle3": HeadKind(num_tokens=3, acceptance=0.58, layers=1, vocab_size=32000),
    "dspark": HeadKind(num_tokens=7, acceptance=0.7, layers=5, drafts_at_once=True),
}


@dataclass(frozen=True, slots=True)
class SpeedupEstimator:
    """A target and a drafter whose steps alternate."""

    target: GpuModel
    drafter: GpuModel
    acceptance: float  # assumed
    max_tokens: int
    drafts_at_once: bool = False
    trips_s: float = 0.0
    verifiers: int = 1  # whose requests share the drafter's steps
    doubling_s: float = 0.0  # added to a round whenever the drafter's requests double

    def speedup(
        self, acceptance: float | None = None, requests: int = 1, context_tokens: float = TYPICAL_CONTEXT_TOKENS
    ) -> float:
        """Return the decoding speed at the best draft length, as a multiple of plain decoding's."""
        rate = self.acceptance if acceptance is None else acceptance
        longest = max(1, min(self.max_tokens, MAX_GRAPH_ROWS // requests - 1))
        best = max(
            tokens_per_round(rate, length) / self.round_s(length, requests, context_tokens)
            for length in range(1, longest + 1)
        )
        return best * self.target.step_s(requests, requests * context_tokens)

    def round_s(self, num_tokens: int, requests: int, context_tokens: float) -> float:
        """``requests`` are those of one verifier, and ``context_tokens`` those of one request."""
        all_requests = self.verifiers * requests
        if self.drafts_at_once:
            draft_s = self.drafter.step_s(all_requests * self.max_tokens, all_requests * context_tokens)
        else:
            draft_s = num_tokens * self.drafter.step_s(all_requests, all_requests * context_tokens)
        verify_s = self.target.step_s(requests * (1 + num_tokens), requests * context_tokens)
        return draft_s + verify_s + self.trips_s + self.doubling_s * math.log2(all_requests)


def head_drafting(target: GpuModel, method: str) -> SpeedupEstimator:
    kind = HEAD_KINDS[method]
    head = GpuModel(_head_size(target.size, kind), target.card, target.ranks)
    return SpeedupEstimator(target, head, kind.acceptance, kind.num_tokens, kind.drafts_at_once)


def pool_drafting(
    target: GpuModel, drafter: GpuModel, acceptance: float, max_tokens: int, verifiers: int
) -> SpeedupEstimator:
    """A draft worker with its own GPU drafts ahead, which for one request is about as fast as drafting in the engine.

    With more requests, trees are narrower and later. That counts as a delay in each round.
    """
    return SpeedupEstimator(target, drafter, acceptance, max_tokens, verifiers=verifiers, doubling_s=_POOL_DOUBLING_S)


def model_drafting(
    target: GpuModel, draft: DraftOption, max_tokens: int, own_card: Card | None, verifiers: int = 1
) -> SpeedupEstimator:
    """Without its own GPU, a draft worker cannot draft ahead, so rounds also wait for messages."""
    pool = pool_drafting(target, GpuModel(draft.size, own_card or target.card), draft.acceptance, max_tokens, verifiers)
    return pool if own_card else replace(pool, trips_s=_WAITING_TRIPS_S)


def _head_size(target: Footprint, kind: HeadKind) -> Footprint:
    width = target.features_per_token // _VALUE_BYTES
    lm_head = (kind.vocab_size or target.vocab_size) * width
    parameters = kind.layers * _LAYER_WEIGHTS_PER_SQUARED_WIDTH * width**2 + lm_head
    return Footprint(
        weights=_VALUE_BYTES * parameters,
        kv_per_token=kind.layers * target.kv_per_token // (target.layers - target.recurrent_layers),
        features_per_token=target.features_per_token,
        layers=kind.layers,
        parameters=parameters,
    )
