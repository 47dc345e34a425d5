"""The vLLM KV connector that copies KV pages between every rank's device and the scheduler's process.

A page is what vLLM calls a block; see ``kv_blocks``, which decides what is copied. Each transfer is a step of its own
without a forward pass. So no request ever waits inside the scheduler, none runs on a failed load, and CUDA graphs are
unaffected.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from vllm.config import VllmConfig
from vllm.distributed import get_tensor_model_parallel_rank
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorHandshakeMetadata,
    KVConnectorMetadata,
    KVConnectorWorkerMetadata,
    SupportsHMA,
)
from vllm.utils.torch_utils import PIN_MEMORY, async_tensor_h2d
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager
from vllm.v1.kv_cache_interface import KVCacheConfig, group_kernel_blocks

log = logging.getLogger(__name__)

Bytes = npt.NDArray[np.uint8]


@dataclass
class Transfer(KVConnectorMetadata):
    """Pages to copy: to the device if there are ``blocks``, and otherwise from it."""

    page_ids: Sequence[int] = ()
    blocks: Sequence[Bytes] = ()  # each has the shape [ranks, its pages, bytes per page]


@dataclass
class TransferResult(KVConnectorWorkerMetadata):
    shards: dict[int, Bytes | None] = field(default_factory=dict)  # the pages read, by rank; a failed rank is absent

    def aggregate(self, other: TransferResult) -> TransferResult:
        return TransferResult(self.shards | other.shards)


@dataclass
class PageLayout(KVConnectorHandshakeMetadata):
    """One rank's share of a page."""

    num_bytes: int
    layers: tuple[object, ...]  # each layer's backend, dtype, shape and memory order


def why_unsupported(vllm_config: VllmConfig, kv_cache_config: KVCacheConfig) -> str:
    """Return why a prefix is not simply a run of pages in this KV cache, or an empty string."""
    managers = [group.manager_cls for group in kv_cache_config.kv_cache_groups]
    parallel = vllm_config.parallel_config
    if managers != [FullAttentionManager]:
        kinds = ", ".join(sorted({manager.__name__.removesuffix("Manager") for manager in managers}))
        hint = "; try --disable-hybrid-kv-cache-manager" if kinds == "FullAttention, SlidingWindow" else ""
        return f"cache tiers need a KV cache with one full-attention group, and this model's has: {kinds}{hint}"
    if parallel.world_size != parallel.tensor_parallel_size or parallel.decode_context_parallel_size > 1:
        return "cache tiers do not support context parallelism"
    if not vllm_config.cache_config.enable_prefix_caching:
        return "cache tiers need vLLM's prefix caching"
    return ""


class PacelineConnector(KVConnectorBase_V1, SupportsHMA):
    """It declares ``SupportsHMA`` so that hybrid models still start, although their pages are not copied."""

    def __init__(self, vllm_config: VllmConfig, role: Any, kv_cache_config: KVCacheConfig) -> None:
        super().__init__(vllm_config, role, kv_cache_config)
        self.unsupported = why_unsupported(vllm_config, kv_cache_config)
        self.layouts: list[PageLayout] = []  # by rank; in the scheduler
        self._layout: PageLayout | None = None
        self._layers: list[torch.Tensor] = []  # byte views, indexed by page id

    @property
    def requires_kv_delivery(self) -> bool:
        return False

    @property
    def has_unordered_loads(self) -> bool:
        """Loads share the stream of the forward passes. Otherwise vLLM 0.36 would wait for each step's speculator."""
        return False

    @classmethod
    def only_restores_canonical_kv(cls, kv_transfer_config: Any) -> bool:
        return True

    # The scheduler's side.
    def set_xfer_handshake_metadata(self, metadata: dict[int, PageLayout]) -> None:
        self.layouts = [metadata[rank] for rank in sorted(metadata)]

    def get_num_new_matched_tokens(self, request: Any, num_computed_tokens: int) -> tuple[int, bool]:
        return 0, False  # a prefix is loaded before its request is added, so it is a local hit by now

    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        pass

    def build_connector_meta(self, scheduler_output: Any) -> Transfer:
        return Transfer()

    def request_finished_all_groups(self, request: Any, block_ids: Any) -> tuple[bool, None]:
        return False, None

    # The workers' side.
    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        if self.unsupported:
            return
        [group] = self._kv_cache_config.kv_cache_groups
        modules = self._vllm_config.compilation_config.static_forward_context
        views = {}  # by address, since layers may share their KV cache
        facts = []
        for name in group.layer_names:
            cache = group_kernel_blocks(kv_caches[name], self._kv_cache_config.num_blocks)
            views[cache.data_ptr()] = cache.view(torch.uint8)
            facts.append((modules[name].get_attn_backend().get_name(), str(cache.dtype), tuple(cache.shape[1:])))
        self._layers = list(views.values())
        order = self._vllm_config.cache_config.get_resolved_kv_cache_layout().name
        self._layout = PageLayout(sum(layer[0].numel() for layer in self._layers), (order, *facts))

    def get_handshake_metadata(self) -> PageLayout | None:
        return self._layout

    def build_connector_worker_meta(self) -> TransferResult | None:
        """Copy the step's pages here, because no other hook can return data or an error to the scheduler."""
        transfer = self._get_connector_metadata()
        if not transfer.page_ids:
            return None
        rank = get_tensor_model_parallel_rank()
        try:
            page_ids = async_tensor_h2d(list(transfer.page_ids), device=self._layers[0].device, dtype=torch.int64)
            if not transfer.blocks:
                return TransferResult({rank: self._read(page_ids)})
            self._write(page_ids, [block[rank] for block in transfer.blocks])
            return TransferResult({rank: None})
        except Exception:  # such as no memory for the staging buffers; raising would desynchronise the ranks
            log.exception("rank %d: failed to copy KV pages", rank)
            return TransferResult()

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:
        pass

    def wait_for_layer_load(self, layer_name: str) -> None:
        pass

    def save_kv_layer(self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: Any, **kwargs: Any) -> None:
        pass

    def wait_for_save(self) -> None:
        pass

    def _read(self, page_ids: torch.Tensor) -> Bytes:
        """Gather on the device, so that there is one copy to the host."""
        pages = torch.cat([layer[page_ids].flatten(1) for layer in self._layers], dim=1)
        return torch.empty(pages.shape, dtype=torch.uint8, device="cpu", pin_memory=PIN_MEMORY).copy_(pages).numpy()

    def _write(self, page_ids: torch.Tensor, shards: Sequence[Bytes]) -> None:
        """The copies are queued on the stream of the forward passes, so nothing needs to wait for them."""
        host = torch.empty((len(page_ids), shards[0].shape[1]), dtype=torch.uint8, device="cpu", pin_memory=PIN_MEMORY)
        np.concatenate(shards, out=host.numpy())
        pages = host.to(page_ids.device, non_blocking=True)
        parts = pages.split_with_sizes([layer[0].numel() for layer in self._layers], dim=1)
        for layer, part in zip(self._layers, parts, strict=True):
            layer[page_ids] = part.reshape(-1, *layer.shape[1:])
