"""Estimates two ways to draft that the advisor does not score: a published head, and a pool with a GPU of its own.

A head is not scored, so its acceptance rate is assumed. A pool has that of a scored draft model.
"""

import statistics
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from paceline.common.config.draft import DraftConfig
from paceline.common.config.verifier import VllmConfig
from paceline.engine.loader.footprint import Footprint
from paceline.evaluation.advisor.advice import CandidatePrediction, DrafterOption
from paceline.evaluation.advisor.recording import Exchange
from paceline.evaluation.advisor.workload import traffic_weights
from paceline.local.catalogue import PublishedDrafter, published_heads
from paceline.local.gpu.model_size import STEP_TOKENS
from paceline.local.gpu.speedup import HEAD_KINDS, SpeedupEstimator, head_drafting, pool_drafting
from paceline.local.gpu.step_time import GpuModel


class HeadEstimate(NamedTuple):
    head: PublishedDrafter
    gain: float  # of whole requests

    @property
    def engine_args(self) -> tuple[str, ...]:
        method = self.head.kind
        num_tokens = HEAD_KINDS[method].num_tokens
        return f"--spec-method={method}", f"--spec-model={self.head.model}", f"--spec-tokens={num_tokens}"


class PoolEstimate(NamedTuple):
    candidate: DrafterOption
    verifiers: int  # that share the draft GPU
    target_gpus: int  # of all verifiers
    kv_tokens: int  # that the draft model needs
    gain: float  # of whole requests

    @property
    def gain_per_gpu(self) -> float:
        return self.gain * self.target_gpus / (self.target_gpus + 1)

    def __str__(self) -> str:
        verifiers = f"{self.verifiers} verifiers" if self.verifiers > 1 else "one verifier"
        return (
            f"one more GPU that drafts with {self.candidate.name} for {verifiers} "
            f"would give a request about {self.gain:.2f} times the speed of plain decoding, "
            f"and {self.gain_per_gpu:.2f} times its throughput per GPU"
        )


class GpuAlternatives:
    """For a target whose every verifier has ``streams`` requests like the exchanges."""

    def __init__(self, target: GpuModel, exchanges: Sequence[Exchange], streams: int) -> None:
        weights = traffic_weights(exchanges)
        self._target = target
        self._streams = streams
        self._prompt_tokens = statistics.fmean((len(exchange.prompt) for exchange in exchanges), weights)
        self._output_tokens = statistics.fmean((len(exchange.output) for exchange in exchanges), weights)

    def best_head(self, model: str) -> HeadEstimate | None:
        heads = (
            HeadEstimate(head, self._gain(head_drafting(self._target, head.kind))) for head in published_heads(model)
        )
        return max(heads, key=lambda head: head.gain, default=None)

    def best_pool(self, drafts: Iterable[tuple[CandidatePrediction, Footprint]], verifiers: int) -> PoolEstimate | None:
        """Return None unless one draft worker, on the target's kind of card, has room for all verifiers' requests."""
        target = self._target
        all_streams = verifiers * self._streams
        if all_streams > DraftConfig().max_sessions:
            return None
        kv_tokens = round(all_streams * (self._prompt_tokens + self._output_tokens))
        max_tokens = VllmConfig().num_speculative_tokens
        pools = []
        for scored, size in drafts:
            if size.weights + kv_tokens * size.kv_per_token <= target.card.memory_bytes:
                acceptance = scored.accepted_length_by_k[1] - 1
                drafting = pool_drafting(target, GpuModel(size, target.card), acceptance, max_tokens, verifiers)
                gain = max(1.0, self._gain(drafting))  # the router stops drafts that lose
                pools.append(PoolEstimate(scored.candidate, verifiers, verifiers * target.ranks, kv_tokens, gain))
        return max(pools, key=lambda pool: pool.gain, default=None)

    def _gain(self, drafting: SpeedupEstimator) -> float:
        streams = self._streams
        context_tokens = self._prompt_tokens + self._output_tokens / 2
        # A request's share of the GPU's time. Its prefill gains nothing.
        prefill_s = self._prompt_tokens * self._target.step_s(STEP_TOKENS) / STEP_TOKENS
        decode_s = self._output_tokens * self._target.step_s(streams, streams * context_tokens) / streams
        speedup = drafting.speedup(requests=streams, context_tokens=context_tokens)
        return (prefill_s + decode_s) / (prefill_s + decode_s / speedup)
