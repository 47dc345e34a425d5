"""Divides one machine's memory among the KV caches of a local cluster.

Workers load concurrently and touch their KV pages only later, so each would count the same free memory as its own.
``gpu.plan`` divides the GPUs of a cluster that uses vLLM.
"""

import math
import os
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from paceline.common.config.common import EngineConfig
from paceline.common.config.draft import HiddenDrafterConfig
from paceline.common.types.errors import Described, InvalidRequest
from paceline.drafters.hidden.mtp import config as mtp
from paceline.drafters.selection import draft_weights
from paceline.engine.kv_cache.capacity import (
    DEVICE_FRACTION,
    HOST_FRACTION,
    MAX_TOKENS,
    MIN_TOKENS,
    format_bytes,
)
from paceline.engine.kv_cache.plan import KvCosts, context_refused, require_capacity
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.loader.footprint import Footprint, footprint
from paceline.engine.loader.resolver import LocalModel
from paceline.local import state_server
from paceline.local.cache import OWN, CacheSection, gpu_redis_bytes
from paceline.local.spec import ClusterSpec, Configurations

_PROCESS_BYTES = 256 << 20  # an interpreter with its libraries
_RAY_BYTES = 256 << 20  # its control processes
_TOKENIZER_BYTES = 2 << 10  # per token of the vocabulary, with the grammar tables
_MIN_VOCABULARY = 1 << 17  # assumed if it is smaller or unknown
_VLLM_PROCESS_BYTES = 2 << 30  # a rough allowance for vLLM's and CUDA's libraries
MIN_TOKENS_WITH_DRAFT = 8192  # KV capacity limits the context length, which matters more than speed
SESSION_TOKENS = 2048  # assumed, of a prompt and its response
CPU_SESSIONS = 8  # assumed; a capacity for more is probably meant for longer contexts
MemoryPlan = dict[str, dict[str, float]]  # default settings, by service


@dataclass(frozen=True, slots=True)
class _Pool:
    service: str
    count: int
    engine: EngineConfig
    weight_bytes: int  # per worker
    costs: KvCosts

    @property
    def device(self) -> str:
        return self.engine.device.removesuffix(":0")

    @property
    def fraction(self) -> float:
        return self.engine.kv_memory_fraction or HOST_FRACTION

    @property
    def configured_bytes(self) -> int:
        """The KV pages of a worker with an explicit capacity."""
        return (self.engine.kv_tokens or 0) * self.costs.token_bytes

    @property
    def claim(self) -> int:
        """A worker's weight in the division of spare memory. Windows and states count as much as the KV pages."""
        num_parts = (self.engine.kv_tokens is None) + self.costs.has_checkpoints
        return num_parts * self.costs.token_bytes

    def least_budget(self, context: int, sessions: int = 1) -> int:
        """Return what a worker needs beyond ``configured_bytes``."""
        if self.engine.kv_tokens:
            with_sessions = self.costs.needed_bytes(self.engine.kv_tokens, sessions)
            return with_sessions - self.configured_bytes if self.costs.has_checkpoints else 0
        return self.costs.needed_bytes(context if self.service == "verifier" else min(context, MAX_TOKENS))


def plan_memory(spec: ClusterSpec, fetched: Mapping[str, LocalModel], available: int) -> MemoryPlan:
    """KV limits for the workers, given the host's available bytes. Raises InvalidRequest if they cannot all fit."""
    configs = Configurations(spec)
    sizes = _footprints(configs, fetched)
    pools = _pools(spec, configs, sizes)
    on_host = [pool for pool in pools if pool.device == "cpu"]
    free = _free_bytes(on_host, available, overhead_bytes(spec, sizes))
    tokens = MIN_TOKENS
    if "verifier" in sizes and (context := configs.verifier.engine.context_length):
        field = "--max-model-len" if context == spec.context_length else "verifier.engine.context_length"
        if kv_tokens := configs.verifier.engine.kv_tokens:
            require_capacity(field, context, kv_tokens)
        elif configs.verifier.engine.device == "cpu":
            _require_context(field, context, on_host, free)
            tokens = max(tokens, context)
    plan = _divide_host(on_host, free, tokens)
    for pool in pools:
        if pool.device != "cpu":
            # By weights, so that a draft model that loads first leaves room for the target.
            total = sum(other.count * other.weight_bytes for other in pools if other.device == pool.device)
            plan[pool.service] = {"engine.kv_memory_fraction": max(0.01, DEVICE_FRACTION * pool.weight_bytes / total)}
    return plan


def plan_pinned_memory(
    spec: ClusterSpec, fetched: Mapping[str, LocalModel], plan: MemoryPlan, available: int
) -> MemoryPlan:
    """Settings for verifiers on GPUs, which pin their memory tiers while the other processes of ``plan`` still grow.

    Raises InvalidRequest if tiers of an explicit size cannot all fit, since each verifier would find room for its own.
    """
    configs = Configurations(spec)
    tier_bytes = configs.verifier.cache.memory_bytes or 0
    if spec.verifiers * tier_bytes > available:
        expected = f"less than each verifier's {format_bytes(available // spec.verifiers)} of the free memory"
        got = Described(format_bytes(tier_bytes))
        hint = "a GPU pins all of it; leave it out to take what is free"
        raise InvalidRequest("verifier.cache.memory_bytes", expected=expected, got=got, hint=hint)
    defaults = {"redis_bytes": gpu_redis_bytes(available - spec.verifiers * tier_bytes)}
    cache = cast(CacheSection, configs.of("cache", {}, defaults))
    sizes = _footprints(configs, fetched)
    others_bytes = _others_bytes(spec, sizes, cache)
    for pool in _pools(spec, configs, sizes):
        if pool.device == "cpu":
            kv_bytes = int(plan.get(pool.service, {}).get("engine.kv_max_bytes", pool.configured_bytes))
            others_bytes += pool.count * (pool.weight_bytes + min(kv_bytes, pool.costs.needed_bytes(MAX_TOKENS)))
    return {"cache": dict(defaults), "verifier": {"cache.keep_free_bytes": others_bytes}}


def _footprints(configs: Configurations, fetched: Mapping[str, LocalModel]) -> dict[str, Footprint]:
    weights = {"verifier": configs.verifier.engine.weights, "draft": draft_weights(configs.draft)}
    return {
        service: footprint(fetched[engine.model], engine.dtype, weights[service] if engine.device == "cpu" else "")
        for service, engine in configs.engines().items()
        if engine.model in fetched and not (service == "verifier" and configs.uses_vllm)
    }


def _require_context(field: str, context: int, pools: Sequence[_Pool], free: int) -> None:
    """As in vLLM, a context that was asked for is refused rather than shortened. The first pool is the verifiers'."""
    verifier = pools[0]
    if verifier.engine.kv_max_bytes is None:
        lengths = range(PAGE, context + PAGE, PAGE)
        longest = PAGE * bisect_right(lengths, free, key=lambda tokens: _least_free(pools, tokens))
        needed = format_bytes(_least_free(pools, context))
        shortage = f"needs {needed} of free memory, but has only {format_bytes(free)}"
    else:
        budget = min(verifier.engine.kv_max_bytes, free // verifier.count)
        longest = verifier.costs.longest_context(budget)
        needed = format_bytes(verifier.least_budget(context))
        shortage = f"needs {needed}, but has only {format_bytes(budget)} within engine.kv_max_bytes"
    if longest < context:
        raise context_refused(field, context, shortage, longest)


def has_room_for_draft(spec: ClusterSpec, target: Footprint, draft: Footprint | None, available: int) -> bool:
    return needed_bytes(spec, target, draft) <= available


def needed_bytes(spec: ClusterSpec, target: Footprint, draft: Footprint | None) -> int:
    """Return the host memory for all models, with KV caches for the configured context length or else a useful one.

    ``draft`` is the draft model's size. A hidden-state drafter is found in ``spec``.
    """
    configs = Configurations(spec)
    tokens = max(MIN_TOKENS, configs.verifier.engine.context_length or MIN_TOKENS_WITH_DRAFT)
    sizes = {"verifier": target, **({"draft": draft} if draft else {})}
    needed: float = overhead_bytes(spec, sizes)
    for pool in _pools(spec, configs, sizes):
        sessions = min(CPU_SESSIONS, math.ceil((pool.engine.kv_tokens or 1) / SESSION_TOKENS))
        cache_bytes = pool.configured_bytes + pool.least_budget(tokens, sessions) / pool.fraction
        needed += pool.count * (pool.weight_bytes + cache_bytes)
    return math.ceil(needed)


def _pools(spec: ClusterSpec, configs: Configurations, sizes: Mapping[str, Footprint]) -> list[_Pool]:
    engines, pools = configs.engines(), []
    for service, size in sizes.items():
        count = spec.drafts if service == "draft" else spec.verifiers
        projectors = () if service == "draft" else configs.verifier.projectors
        has_initial = service == "verifier" and (configs.verifier.initial_projector or (spec.learn and not projectors))
        costs = KvCosts(
            size.cache_shape,
            feature_bytes=(len(projectors) + has_initial) * size.features_per_token,
            step_tokens=configs.verifier.window_step_tokens if service == "verifier" else None,
        )
        pools.append(_Pool(service, count, engines[service], size.weights, costs))
    return pools


def _least_free(pools: Sequence[_Pool], context: int) -> int:
    """Return the free memory whose fractions give every worker room for a context."""
    return math.ceil(sum(pool.count * pool.least_budget(context) / pool.fraction for pool in pools))


def _free_bytes(pools: Sequence[_Pool], available: int, overhead: int) -> int:
    """Return the memory to divide. Raises InvalidRequest if it is too little, unless every capacity is explicit."""
    models = sum(pool.count * (pool.weight_bytes + pool.configured_bytes) for pool in pools)
    free = available - overhead - models
    least = _least_free(pools, MIN_TOKENS)
    automatic = [pool for pool in pools if pool.engine.kv_tokens is None]
    if automatic and free < least:
        raise InvalidRequest(
            "memory",
            problem=f"the cluster needs about {format_bytes(models)} for models, {format_bytes(overhead)} for "
            f"processes and prefix caches, and {format_bytes(least)} or more for KV caches, "
            f"but has only {format_bytes(available)} available",
            hint="use fewer workers, --weights int8, --cache none or a lower verifier.cache.memory_bytes, "
            f"or set {automatic[0].service}.engine.kv_tokens",
        )
    return free


def _divide_host(pools: Sequence[_Pool], free: int, context: int) -> MemoryPlan:
    """Every worker gets room for the context, and then for the same number of further tokens."""
    spare = max(0, free - _least_free(pools, context))
    total_claim = sum(pool.count * pool.claim for pool in pools)
    plan: MemoryPlan = {}
    for pool in pools:
        if pool.claim:
            further_tokens = int(spare * pool.fraction / total_claim)
            budget = pool.least_budget(context) + further_tokens * pool.claim
            plan[pool.service] = {"engine.kv_max_bytes": pool.configured_bytes + budget}
    return plan


def hidden_drafter_bytes(hidden: HiddenDrafterConfig) -> int:
    folder = Path(os.path.expanduser(hidden.checkpoint))
    if mtp.has_head(folder):
        return mtp.memory_bytes(LocalModel(folder, ""), hidden.dtype, hidden.context_tokens)
    size = footprint(LocalModel(folder, ""), hidden.dtype)
    return size.weights + hidden.context_tokens * size.kv_per_token


def overhead_bytes(spec: ClusterSpec, sizes: Mapping[str, Footprint]) -> int:
    """Host memory that the cluster needs apart from the weights and the KV caches."""
    configs = Configurations(spec)
    per_verifier = _PROCESS_BYTES + configs.verifier.host_cache_bytes + _tokenizer_bytes(sizes.get("verifier"))
    if target := sizes.get("verifier"):
        step_logits = configs.verifier.step_tokens * target.vocab_size
        per_verifier += step_logits * target.cache_shape.item_bytes
    others_bytes = _others_bytes(spec, sizes, cast(CacheSection, configs.of("cache", {})))
    return spec.verifiers * per_verifier + configs.num_vllm_processes * _VLLM_PROCESS_BYTES + others_bytes


def _others_bytes(spec: ClusterSpec, sizes: Mapping[str, Footprint], cache: CacheSection) -> int:
    """The part of ``overhead_bytes`` for routers, draft workers and Redis."""
    configs = Configurations(spec)
    hidden = configs.draft.hidden
    per_draft = configs.draft.host_cache_bytes
    if spec.drafts and hidden.checkpoint and hidden.device == "cpu":
        per_draft += hidden_drafter_bytes(hidden)
    if configs.draft.engine:
        per_draft += _tokenizer_bytes(sizes.get("draft"))
    return (
        (spec.drafts + spec.routers) * _PROCESS_BYTES
        + _RAY_BYTES
        + spec.drafts * per_draft
        + (cache.redis_bytes if cache.redis == OWN else 0)
        + (state_server.MAX_BYTES if state_server.needs_state_server(configs.router) else 0)
    )


def _tokenizer_bytes(size: Footprint | None) -> int:
    return _TOKENIZER_BYTES * max(_MIN_VOCABULARY, size.vocab_size if size else 0)
