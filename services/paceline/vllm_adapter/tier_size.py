"""Sizes the memory tier of a vLLM verifier. A GPU pins all of it at once, and the kernel can never reclaim it.

Verifiers that start together all see the same free memory. So each takes only its GPUs' share of the host's, and of a
cgroup's limit. The allowances have not been checked on a GPU.
"""

import logging
import os
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from paceline.common.config.verifier import DEFAULT_CACHE_BYTES, TRANSIT_BYTES, VerifierConfig
from paceline.common.runtime.machine.cgroups import ROOT, MemoryLimit, memory_limits, read_counters
from paceline.common.runtime.programs.command import Progress
from paceline.common.runtime.programs.process import WARNING
from paceline.common.types.errors import Described, InvalidRequest
from paceline.engine.interface import EngineInfo
from paceline.engine.kv_cache.block_layout import BlockLayout
from paceline.engine.kv_cache.capacity import format_bytes

log = logging.getLogger(__name__)

MAX_ENGINE_CACHES = 8  # pinning more would delay the start for few further hits
MIN_TIER_BYTES = 256 << 20
_PROCESS_GROWTH_BYTES = 3 << 29  # of the verifier and the engine: tokenizers, grammars, sessions and stores' indexes
_RANK_GROWTH_BYTES = 512 << 20  # kernels that are compiled later, and buffers
_INDEX_BYTES_PER_RECORD = 1024
_PAGE_TABLE_SHARE = 8 / 4096  # for each process that maps the arena, and again for each rank that pins it
_FEATURE_COPIES = 2  # of a position of the KV cache
_NODE_LIMIT_SHARE = 0.75  # a limit above this share of the host's memory is taken for that of all its containers
_MAX_HOST_SHARE = 0.9  # the rest is for the page cache, and for programs that start later
_ASSUMED_HOST_GPUS = 8  # where they cannot be counted
_MIG_INSTANCES = 7  # at most, on one GPU


@dataclass(frozen=True, slots=True)
class HostMemory:
    total_bytes: int
    available_bytes: int
    limits: tuple[MemoryLimit, ...] = ()
    num_gpus: int = 1
    num_container_gpus: int = 1

    @property
    def free_bytes(self) -> int:
        return max(0, min([self.available_bytes, *(limit.headroom_bytes for limit in self.limits)]))


class TierDemand(NamedTuple):
    engine_bytes: int  # what all of the engine's KV cache would take in the tier
    record_bytes: int  # on average
    num_ranks: int = 1
    gpu_share: float = 1.0  # of each of its GPUs, which other verifiers may use too
    cache_bytes: int = 0  # of the verifier's other caches, which are still empty
    keep_free_bytes: int = 0  # for other programs


def choose_budget(
    config: VerifierConfig,
    info: EngineInfo,
    progress: Progress,
    layout: BlockLayout,
    engine_bytes: int,
    *,
    num_ranks: int,
    gpu_share: float | None,
) -> int:
    """Apply ``budget_bytes`` to this machine, once the model is loaded. ``gpu_share`` is None without a GPU."""
    setting = config.cache.memory_bytes
    if gpu_share is None:
        return DEFAULT_CACHE_BYTES if setting is None else setting
    gpu_share = min(gpu_share, _MAX_HOST_SHARE)
    if any(os.environ.get(f"{kind}_VISIBLE_DEVICES", "").startswith("MIG-") for kind in ("CUDA", "NVIDIA")):
        gpu_share /= _MIG_INSTANCES
    cache_bytes = _FEATURE_COPIES * info.kv_tokens * sum(info.features.values())
    cache_bytes += config.images.cache_bytes if info.images else 0
    record_bytes = min(sum(part.num_bytes for part in parts) // len(parts) for parts in layout.parts)
    demand = TierDemand(engine_bytes, record_bytes, num_ranks, gpu_share, cache_bytes, config.cache.keep_free_bytes)
    host = read_host_memory()
    budget = budget_bytes(setting, demand, host)
    log.info("memory tier: %d bytes, for %s and %s", budget, demand, host)
    if setting is not None and budget < setting:
        progress(
            f"{WARNING}cache.memory_bytes is lowered to {format_bytes(budget)}, to leave the verifier enough memory"
        )
    elif setting is None and budget < engine_bytes:
        progress(
            f"{WARNING}only {format_bytes(budget)} of host memory is free for the prefix cache, which is less than the "
            f"GPU's KV cache of {format_bytes(engine_bytes)}; add memory, or raise its limit"
        )
    return budget


def budget_bytes(setting: int | None, demand: TierDemand, host: HostMemory) -> int:
    """Return the tier's size, or 0 if not even the least one fits. Raises InvalidRequest if ``setting`` cannot fit."""
    if setting is None:
        wanted = max(MIN_TIER_BYTES, MAX_ENGINE_CACHES * demand.engine_bytes)
        own_bytes = _own_bytes(demand, host)
    elif setting > host.free_bytes:
        raise InvalidRequest(
            "cache.memory_bytes",
            expected=f"less than the {format_bytes(host.free_bytes)} that the model leaves free, since a GPU pins it",
            got=Described(format_bytes(setting)),
            hint="add memory, or leave it out to take what is free",
        )
    else:
        wanted, own_bytes = setting, host.free_bytes
    growth_bytes = _PROCESS_GROWTH_BYTES + demand.num_ranks * _RANK_GROWTH_BYTES + demand.cache_bytes
    overhead = _INDEX_BYTES_PER_RECORD / demand.record_bytes + (2 * demand.num_ranks + 1) * _PAGE_TABLE_SHARE
    fitting = int((own_bytes - growth_bytes) / (1 + overhead)) - TRANSIT_BYTES
    # Redis and folders are read through the tier, so a small one is worth part of the allowances.
    least = MIN_TIER_BYTES if own_bytes >= 2 * (MIN_TIER_BYTES + TRANSIT_BYTES) else 0
    return min(wanted, max(least, fitting))


def _own_bytes(demand: TierDemand, host: HostMemory) -> int:
    """Return the free memory that no other verifier counts on."""

    def share_of(num_bytes: int, share: float) -> int:
        return int(max(0, num_bytes - demand.keep_free_bytes) * share)

    host_share = demand.gpu_share * demand.num_ranks / max(demand.num_ranks, host.num_gpus)
    container_share = demand.num_ranks / max(demand.num_ranks, host.num_container_gpus)
    own = [limit for limit in host.limits if limit.num_bytes < _NODE_LIMIT_SHARE * host.total_bytes]
    if not own:
        return share_of(host.free_bytes, host_share)
    # A container's limit has been set aside for it, however much its neighbours have taken. Limits may still add up
    # to more than the host has.
    return min(share_of(host.free_bytes, container_share), int(host_share * host.total_bytes))


def read_host_memory(root: Path = ROOT) -> HostMemory:
    """``root`` contains dev/, proc/ and sys/. A container has only its own GPUs in dev/, but all in sys/."""
    kib = read_counters(root / "proc/meminfo")
    total_bytes = kib.get("MemTotal", 0) * 1024 or os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    drivers = root / "sys/bus/pci/drivers"
    num_gpus = sum(len(list(drivers.glob(f"{driver}/*:*:*.*"))) for driver in ("nvidia", "amdgpu"))
    num_devices = len(list(root.glob("dev/nvidia[0-9]*")) or list(root.glob("dev/dri/renderD*")))
    num_gpus = num_gpus or num_devices or _ASSUMED_HOST_GPUS
    available_bytes = kib.get("MemAvailable", total_bytes // 2048) * 1024
    return HostMemory(total_bytes, available_bytes, tuple(memory_limits(root)), num_gpus, num_devices or num_gpus)
