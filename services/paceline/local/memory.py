"""Divides one machine's memory among the KV caches of a local cluster.

Workers load concurrently and touch their KV pages only later, so each would count the same free memory as its own.
``gpu.plan`` divides the GPUs of a cluster that uses vLLM.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from paceline.config.common import EngineConfig
from paceline.config.draft import HiddenDrafterConfig
from paceline.drafters.hidden.mtp import config as mtp
from paceline.drafters.selection import draft_weights
from paceline.engine.kv_cache.capacity import (
    DEVICE_FRACTION,
    HOST_FRACTION,
    KV_SHARE,
    MAX_TOKENS,
    MIN_TOKENS,
    format_bytes,
)
from paceline.engine.kv_cache.sizes import PAGE
from paceline.engine.loader.footprint import Footprint, footprint
from paceline.engine.loader.resolver import LocalModel
from paceline.local.cache import OWN, CacheSection
from paceline.local.spec import ClusterSpec, Configurations
from paceline.types.errors import InvalidRequest

_PROCESS_BYTES = 256 << 20  # an interpreter with its libraries
_TOKENIZER_BYTES = 256 << 20  # the tokenizer and grammar tables of a worker with a model, for 128,000 tokens
_VLLM_PROCESS_BYTES = 2 << 30  # a rough allowance for vLLM's and CUDA's libraries
MIN_TOKENS_WITH_DRAFT = 8192  # KV capacity limits the context length, which matters more than speed
MemoryPlan = dict[str, dict[str, float]]  # default settings, by service


@dataclass(frozen=True, slots=True)
class _Pool:
    service: str
    count: int
    engine: EngineConfig
    weight_bytes: int  # per worker
    token_bytes: int

    @property
    def device(self) -> str:
        return self.engine.device.removesuffix(":0")


def plan_memory(spec: ClusterSpec, fetched: Mapping[str, LocalModel], available: int) -> MemoryPlan:
    """KV limits for the workers, given the host's available bytes. Raises InvalidRequest if they cannot all fit."""
    configs = Configurations(spec)
    weights = {"verifier": configs.verifier.engine.weights, "draft": draft_weights(configs.draft)}
    sizes = {
        service: footprint(fetched[engine.model], engine.dtype, weights[service] if engine.device == "cpu" else "")
        for service, engine in configs.engines().items()
        if engine.model in fetched and not (service == "verifier" and configs.uses_vllm)
    }
    pools = _pools(spec, configs, sizes)
    plan = _divide_host([pool for pool in pools if pool.device == "cpu"], available, _overhead(spec, configs))
    for pool in pools:
        if pool.device != "cpu":
            # By weights, so that a draft model that loads first leaves room for the target.
            total = sum(other.count * other.weight_bytes for other in pools if other.device == pool.device)
            plan[pool.service] = {"engine.kv_memory_fraction": max(0.01, DEVICE_FRACTION * pool.weight_bytes / total)}
    if spec.context_length and "verifier" in sizes:
        limits = plan.setdefault("verifier", {})
        limits |= _hold_context(configs.verifier.engine, _capacity(pools[0], sizes["verifier"], limits))
    return plan


def _capacity(pool: _Pool, size: Footprint, limits: Mapping[str, float]) -> int | None:
    """Return the tokens that a worker's KV cache can hold, if that is known before it starts."""
    max_bytes = pool.engine.kv_max_bytes or limits.get("engine.kv_max_bytes")
    if pool.engine.kv_tokens or not max_bytes:
        return pool.engine.kv_tokens
    return int(max_bytes * _kv_share(size)) // pool.token_bytes // PAGE * PAGE


def _kv_share(size: Footprint) -> float:
    return KV_SHARE if size.recurrent_layers else 1.0


def _hold_context(engine: EngineConfig, capacity: int | None) -> dict[str, float]:
    """Return the settings that --max-model-len needs. As in vLLM, it is refused rather than silently shortened."""
    context = engine.context_length or 0
    if capacity is not None and capacity < context:
        expected = f"at most the {capacity} tokens for which the KV cache has room"
        shorter = 1 << (max(1, capacity).bit_length() - 1)  # free memory will differ at the next start
        hint = f"use --max-model-len {shorter}, or see verifier.engine.kv_memory_fraction and kv_tokens"
        raise InvalidRequest("--max-model-len", expected=expected, got=context, hint=hint)
    return {"engine.kv_tokens": math.ceil(context / PAGE) * PAGE} if context > MAX_TOKENS else {}


def has_room_for_draft(spec: ClusterSpec, target: Footprint, draft: Footprint | None, available: int) -> bool:
    return needed_bytes(spec, target, draft) <= available


def needed_bytes(spec: ClusterSpec, target: Footprint, draft: Footprint | None) -> int:
    """Return the host memory for all models, with KV caches for the configured context length or else a useful one.

    ``draft`` is the draft model's size. A hidden-state drafter is found in ``spec``.
    """
    configs = Configurations(spec)
    tokens = max(MIN_TOKENS, configs.verifier.engine.context_length or MIN_TOKENS_WITH_DRAFT)
    if spec.context_length:  # ``plan_memory`` must not refuse it because of the draft
        tokens = int((tokens + PAGE) / _kv_share(target))
    needed: float = _overhead(spec, configs)
    for pool in _pools(spec, configs, {"verifier": target, **({"draft": draft} if draft else {})}):
        reserved_tokens = pool.engine.kv_tokens or tokens / (pool.engine.kv_memory_fraction or HOST_FRACTION)
        needed += pool.count * (pool.weight_bytes + reserved_tokens * pool.token_bytes)
    return math.ceil(needed)


def _pools(spec: ClusterSpec, configs: Configurations, sizes: Mapping[str, Footprint]) -> list[_Pool]:
    engines, pools = configs.engines(), []
    for service, size in sizes.items():
        count = spec.drafts if service == "draft" else spec.verifiers
        projectors = () if service == "draft" else configs.verifier.projectors
        has_initial = service == "verifier" and (configs.verifier.initial_projector or (spec.learn and not projectors))
        token_bytes = size.kv_per_token + (len(projectors) + has_initial) * size.features_per_token
        pools.append(_Pool(service, count, engines[service], size.weights, token_bytes))
    return pools


def _divide_host(pools: Sequence[_Pool], available: int, overhead: int) -> MemoryPlan:
    """Every worker without an explicit capacity gets room for the same number of tokens."""
    models = sum(pool.count * (pool.weight_bytes + (pool.engine.kv_tokens or 0) * pool.token_bytes) for pool in pools)
    automatic = [pool for pool in pools if pool.engine.kv_tokens is None]
    token_bytes = sum(pool.count * pool.token_bytes for pool in automatic)
    plan: MemoryPlan = {}
    for pool in automatic:
        fraction = pool.engine.kv_memory_fraction or HOST_FRACTION
        tokens = int((available - overhead - models) * fraction / token_bytes)
        if tokens < MIN_TOKENS:
            raise InvalidRequest(
                "memory",
                expected=f"about {format_bytes(models)} for models, {format_bytes(overhead)} for processes and prefix "
                f"caches, and {format_bytes(MIN_TOKENS * token_bytes / fraction)} or more for KV caches",
                got=f"{format_bytes(available)} available",
                hint="use fewer workers, --weights int8, --cache none or a lower verifier.cache.memory_bytes, "
                f"or set {pool.service}.engine.kv_tokens",
            )
        plan[pool.service] = {"engine.kv_max_bytes": tokens * pool.token_bytes}
    return plan


def hidden_drafter_bytes(hidden: HiddenDrafterConfig) -> int:
    folder = Path(os.path.expanduser(hidden.checkpoint))
    if mtp.has_head(folder):
        return mtp.memory_bytes(LocalModel(folder, ""), hidden.dtype, hidden.context_tokens)
    size = footprint(LocalModel(folder, ""), hidden.dtype)
    return size.weights + hidden.context_tokens * size.kv_per_token


def _overhead(spec: ClusterSpec, configs: Configurations) -> int:
    """Host memory that the cluster needs apart from its engines."""
    cache = cast(CacheSection, configs.of("cache", {}))
    hidden = configs.draft.hidden
    per_draft = configs.draft.host_cache_bytes
    if spec.drafts and hidden.checkpoint and hidden.device == "cpu":
        per_draft += hidden_drafter_bytes(hidden)
    return (
        (spec.verifiers + spec.drafts + spec.routers) * _PROCESS_BYTES
        + (spec.verifiers + (spec.drafts if configs.draft.engine else 0)) * _TOKENIZER_BYTES
        + configs.num_vllm_processes * _VLLM_PROCESS_BYTES
        + spec.verifiers * configs.verifier.host_cache_bytes
        + spec.drafts * per_draft
        + (cache.redis_bytes if cache.redis == OWN else 0)
    )
