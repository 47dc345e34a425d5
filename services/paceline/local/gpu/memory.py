"""Divides the memory of GPUs among the target, the drafters and their KV caches. This module does no I/O.

The allowances follow from reading vLLM's source. None of them has been checked on a GPU.
"""

import math
from bisect import bisect_left
from collections.abc import Callable
from dataclasses import dataclass

from paceline.common.types.errors import Described, InvalidRequest
from paceline.engine.kv_cache.capacity import MAX_TOKENS, format_bytes
from paceline.local.gpu.inventory import Gpu
from paceline.local.gpu.model_size import ModelSize

MIN_CONTEXT = 2048  # a shorter one must be asked for
DRAFT_PROCESS_BYTES = 1536 << 20  # a CUDA context, graphs and activations
_VERIFIER_PROCESS_BYTES = 1152 << 20  # a CUDA context and graphs
_CUDA_CONTEXT_BYTES = 512 << 20  # vLLM's share comes on top of this
_BYTES_PER_LOGIT = 2
_MAX_FLOAT32_LOGITS = 2**28  # of vLLM's copy, which it makes in chunks
_SAMPLER_BYTES_PER_LOGIT = 35  # top-p sorts each row of a pass
_SAMPLER_PASS_LOGITS = 2**25  # ``device_sampler.MAX_PASS_LOGITS``, whose module loads torch
_ACTIVATION_BYTES_PER_VALUE = 40  # of a hidden state, mostly for the wider MLP
_MIN_MARGIN_BYTES = 1 << 30  # this and the next: what vLLM keeps free beyond its peak
_MARGIN_FRACTION = 0.75
_VLLM_UTILIZATION = 0.92  # vLLM needs this share to be free, where it cannot extend its KV cache
_MAX_WORKSPACE_SHARE = 0.4  # of what the models leave, and as much for states; the KV cache needs the rest
_SMALLER_BATCHES = (128, 64, 32, 16)
_SMALLEST_BATCHES = (8, 4, 2, 1)  # only where each request has recurrent states
_TOKEN_STEP = 1024


@dataclass(frozen=True, slots=True)
class DraftLoad:
    """What all draft workers together put on a GPU for one drafter."""

    gpu: Gpu
    fixed_bytes: int
    bytes_per_token: int = 0  # of a KV cache whose size the plan chooses


@dataclass(frozen=True, slots=True)
class Demand:
    target: ModelSize
    gpus: tuple[Gpu, ...]  # one for each rank of each verifier
    drafts: tuple[DraftLoad, ...]
    num_draft_tokens: int
    max_requests: int
    states_per_request: int  # of a hybrid model
    is_tight: bool = False  # count only what is certain, and take the smallest batch
    # The user's own settings, which the plan must keep:
    requests: int | None = None
    context: int | None = None
    utilization: float | None = None


@dataclass(frozen=True, slots=True)
class Usage:
    """The bytes needed on one GPU."""

    gpu: Gpu
    weights: int = 0
    kv_cache: int = 0
    workspace: int = 0
    drafts: int = 0
    limit: int | None = None  # the verifier's, from --gpu-memory-utilization

    @property
    def verifier(self) -> int:
        return self.weights + self.kv_cache + self.workspace

    @property
    def total(self) -> int:
        return self.verifier + self.drafts

    @property
    def spare(self) -> int:
        """Negative if it does not fit. Drafters must fit into what the verifier's limit leaves."""
        margins = [self.gpu.free_bytes - self.total]
        if self.limit is not None:
            margins.append(self.limit - self.verifier)
            if self.drafts:
                margins.append(self.gpu.free_bytes - self.limit - self.drafts)
        return min(margins)

    def describe(self, context: int) -> str:
        parts = {
            "weights": self.weights,
            f"a context of {context:,} tokens": self.kv_cache,
            "vLLM's working memory": self.workspace,
            "drafting": self.drafts,
        }
        return ", ".join(f"{format_bytes(size)} for {name}" for name, size in parts.items() if size)


@dataclass(frozen=True, slots=True)
class Division:
    context: int
    requests: int  # in one step
    draft_tokens: int  # the KV capacity of a draft model
    utilization: float | None  # the verifiers' share, if they must leave memory to others
    usages: tuple[Usage, ...]


class DoesNotFit(InvalidRequest):
    def __init__(self, usage: Usage, context: int, hint: str = "") -> None:
        self.usage = usage
        self.context = context
        gpu = usage.gpu
        expected = f"about {format_bytes(usage.total)} on {gpu} ({usage.describe(context)})"
        got = Described(f"{format_bytes(gpu.free_bytes)} free of {format_bytes(gpu.total_bytes)}")
        if usage.limit is not None:
            limit = f"--gpu-memory-utilization gives {format_bytes(usage.limit)} to the target"
            hint = f"{limit}; {hint}" if hint else limit
        super().__init__("GPU memory", expected=expected, got=got, hint=hint)


def divide(demand: Demand) -> Division:
    """Choose the batch size, then the longest context, then the draft model's capacity. Raises DoesNotFit."""
    longest = demand.context or demand.target.default_context
    shortest = demand.context or min(longest, MIN_CONTEXT)
    requests = _batch_size(demand, shortest)
    context = _most_tokens(shortest, longest, lambda tokens: _tightest(demand, requests, tokens).spare >= 0)

    def has_room(draft_tokens: int) -> bool:
        # A draft model has no use for more tokens than the target that it competes with can hold.
        tokens = max(context, draft_tokens) if _caches_compete(demand) else context
        return all(usage.spare >= 0 for usage in _usages(demand, requests, tokens, draft_tokens))

    draft_tokens = _most_tokens(_min_draft_tokens(demand, context), MAX_TOKENS, has_room)
    usages = _usages(demand, requests, context, draft_tokens)
    return Division(context, requests, draft_tokens, demand.utilization or _utilization(usages), usages)


def _batch_size(demand: Demand, context: int) -> int:
    choices = (*_SMALLER_BATCHES, *_SMALLEST_BATCHES) if demand.target.state_bytes else _SMALLER_BATCHES
    smaller = (size for size in choices if size < demand.max_requests)
    sizes = [demand.requests] if demand.requests else [demand.max_requests, *smaller]
    if demand.is_tight:
        sizes = sizes[-1:]
    least = _tightest(demand, sizes[-1], context)
    if least.spare < 0:
        raise DoesNotFit(least, context)
    room = min(usage.spare for usage in _usages(demand, sizes[-1], 0, 0) if usage.verifier)
    room += _step_bytes(demand, sizes[-1])

    def is_affordable(size: int) -> bool:
        largest_part = max(_workspace_bytes(demand, size), _state_bytes(demand, size))
        return largest_part <= _MAX_WORKSPACE_SHARE * room and _tightest(demand, size, context).spare >= 0

    return next(filter(is_affordable, sizes), sizes[-1])


def _most_tokens(least: int, most: int, fits: Callable[[int], bool]) -> int:
    """``least`` is known to fit."""
    if fits(most):
        return most
    sizes = range(least, most, _TOKEN_STEP)
    return sizes[bisect_left(sizes, True, key=lambda size: not fits(size)) - 1]


def _caches_compete(demand: Demand) -> bool:
    shares_gpu = any(draft.bytes_per_token and draft.gpu in demand.gpus for draft in demand.drafts)
    return shares_gpu and demand.utilization is None


def _min_draft_tokens(demand: Demand, context: int) -> int:
    return min(context, MAX_TOKENS if _caches_compete(demand) else MIN_CONTEXT)


def _tightest(demand: Demand, requests: int, context: int) -> Usage:
    return min(_usages(demand, requests, context, _min_draft_tokens(demand, context)), key=lambda usage: usage.spare)


def _usages(demand: Demand, requests: int, context: int, draft_tokens: int) -> tuple[Usage, ...]:
    target = demand.target
    workspace = _VERIFIER_PROCESS_BYTES + _step_bytes(demand, requests)
    if demand.is_tight:
        workspace = _CUDA_CONTEXT_BYTES + _state_bytes(demand, requests)

    def usage(gpu: Gpu) -> Usage:
        drafts = sum(one.fixed_bytes + draft_tokens * one.bytes_per_token for one in demand.drafts if one.gpu == gpu)
        if gpu not in demand.gpus:
            return Usage(gpu, drafts=drafts)
        limit = int(demand.utilization * gpu.total_bytes) if demand.utilization else None
        return Usage(gpu, target.weights, target.kv_bytes(context), workspace, drafts, limit)

    return tuple(map(usage, dict.fromkeys((*demand.gpus, *(draft.gpu for draft in demand.drafts)))))


def _step_bytes(demand: Demand, requests: int) -> int:
    return _workspace_bytes(demand, requests) + _state_bytes(demand, requests)


def _state_bytes(demand: Demand, requests: int) -> int:
    return requests * demand.states_per_request * demand.target.state_bytes


def _workspace_bytes(demand: Demand, requests: int) -> int:
    """Return what the largest step needs, with vLLM's margin."""
    target = demand.target
    rows = min(target.step_tokens, requests * (demand.num_draft_tokens + 1))  # vLLM's warm-up verifies so many
    logits = rows * target.vocab_size
    sampler = logits * _BYTES_PER_LOGIT + 4 * min(logits, _MAX_FLOAT32_LOGITS)
    sampler += min(logits, _SAMPLER_PASS_LOGITS) * _SAMPLER_BYTES_PER_LOGIT
    peak = max(sampler, target.step_tokens * target.hidden_size * _ACTIVATION_BYTES_PER_VALUE)
    return peak + max(_MIN_MARGIN_BYTES, int(_MARGIN_FRACTION * peak))


def _utilization(usages: tuple[Usage, ...]) -> float | None:
    """One share applies to every GPU, so with unequal ones it may not go below what any of them needs."""
    ranks = [usage for usage in usages if usage.verifier]
    left = min((usage.gpu.free_bytes - usage.drafts - _CUDA_CONTEXT_BYTES) / usage.gpu.total_bytes for usage in ranks)
    if left >= _VLLM_UTILIZATION and not any(usage.drafts for usage in ranks):
        return None
    needed = max((usage.verifier - _CUDA_CONTEXT_BYTES) / usage.gpu.total_bytes for usage in ranks)
    return math.floor(1000 * max(left, needed)) / 1000
