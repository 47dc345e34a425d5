"""Estimates a model's step on GPUs as the sum of its kernels, under CUDA graphs.

This is the one estimate behind ``serve``, ``advise --gpu`` and the simulated fleets. ``python -m bench gpu_steps``
compares it with published timings of whole models. It leaves out sampling, and the arithmetic of attention.
"""

from dataclasses import dataclass

from paceline.engine.loader.footprint import Footprint
from paceline.local.draft_ranking import used_share
from paceline.local.gpu.cards import Card

_MATMULS_PER_LAYER = 4  # queries, keys and values; attention's output; the MLP's gate and up; its down
_ALL_REDUCES_PER_LAYER = 2
_SMALL_KERNELS_PER_LAYER = 4  # two norms, the rotary embedding and the activation
_SMALL_KERNEL_S = 3e-6  # NVIDIA's rule of thumb, beside its timings
_KNEE = 3  # the higher, the more abruptly a matmul turns from bound by memory to bound by arithmetic


def matmul_seconds(read_s: float, compute_s: float) -> float:
    """A roofline with a rounded knee: the larger of the two times, and somewhat more where they are close."""
    return float((read_s**_KNEE + compute_s**_KNEE) ** (1 / _KNEE))


@dataclass(frozen=True, slots=True)
class GpuModel:
    """A model on ``ranks`` cards, with tensor parallelism. ``size`` is that of the whole model."""

    size: Footprint
    card: Card
    ranks: int = 1

    def step_s(self, rows: float, context_tokens: float = 0.0) -> float:
        """``context_tokens`` are those of all the step's requests together."""
        return self._latencies_s + self._matmuls_s(rows) + self._all_reduces_s(rows) + self.kv_read_s(context_tokens)

    def kv_read_s(self, context_tokens: float) -> float:
        bytes_per_s = self.ranks * self.card.bytes_per_s * self.card.kernels.kv_read_share
        return context_tokens * self.size.kv_per_token / bytes_per_s

    @property
    def _latencies_s(self) -> float:
        kernels = self.card.kernels
        matmuls_s = _MATMULS_PER_LAYER * kernels.shortest_matmul_s
        small_kernels_s = _SMALL_KERNELS_PER_LAYER * _SMALL_KERNEL_S
        return self.size.layers * (matmuls_s + kernels.shortest_attention_s + small_kernels_s)

    def _matmuls_s(self, rows: float) -> float:
        size = self.size
        card = self.card
        read_bytes = size.weights * (used_share(size, rows) - size.embedding_share)
        operations = 2 * rows * size.parameters * (used_share(size, 1) - size.embedding_share)
        read_s = read_bytes / (card.bytes_per_s * card.kernels.weight_read_share)
        compute_s = operations / (card.flops * card.kernels.compute_share)
        return matmul_seconds(read_s, compute_s) / self.ranks

    def _all_reduces_s(self, rows: float) -> float:
        if self.ranks == 1:
            return 0.0
        by_ranks = self.card.kernels.all_reduce
        measured = by_ranks[min((count for count in by_ranks if count >= self.ranks), default=max(by_ranks))]
        message_bytes = rows * self.size.features_per_token
        return self.size.layers * _ALL_REDUCES_PER_LAYER * (measured.shortest_s + message_bytes / measured.bytes_per_s)
