"""Estimates what a draft model gains for one request on a GPU, from the time that it takes to read the weights."""

from __future__ import annotations

from paceline.engine.loader.footprint import Footprint
from paceline.local.draft_ranking import DraftOption, tokens_per_round, used_share
from paceline.local.gpu.inventory import Gpu

# Assumptions of the estimate. None of them has been checked on a GPU.
BANDWIDTH_EFFICIENCY = 0.75
LAYER_OVERHEAD_S = 50e-6  # the latency of a layer's small kernels in a CUDA graph
# nvidia-smi reports no bandwidth. These are an H100's and an RTX 4090's; a slower GPU gains more.
_LARGE_GPU_BYTES = 64 << 30
_LARGE_GPU_BYTES_PER_S = 3350e9
_SMALL_GPU_BYTES_PER_S = 1008e9
_REMOTE_DRAFT_EFFICIENCY = 0.785  # relative to drafting inside the engine, in `bench pace`


def draft_gain(target: Footprint, draft: DraftOption, gpu: Gpu, max_draft_tokens: int) -> float:
    """Return the speed relative to plain decoding. ``target`` has the weights of one rank."""

    def tokens_per_s(length: int) -> float:
        round_s = length * _step_seconds(draft.size, gpu) + _step_seconds(target, gpu, rows=length + 1)
        return tokens_per_round(draft.acceptance, length) / round_s

    best = max(map(tokens_per_s, range(1, max_draft_tokens + 1)))
    return _REMOTE_DRAFT_EFFICIENCY * best * _step_seconds(target, gpu)


def _step_seconds(size: Footprint, gpu: Gpu, rows: int = 1) -> float:
    peak = _LARGE_GPU_BYTES_PER_S if gpu.total_bytes >= _LARGE_GPU_BYTES else _SMALL_GPU_BYTES_PER_S
    return size.layers * LAYER_OVERHEAD_S + size.weights * used_share(size, rows) / (BANDWIDTH_EFFICIENCY * peak)
