"""Copies KV pages between one rank's device and the staging file, while steps go on.

A page is what vLLM calls a block; see ``kv_blocks``, which decides what is copied. A read gathers its pages on the
stream of the forward passes, so they may be reused at once. All else runs on another stream and in another thread.
"""

import logging
import os
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from vllm.utils.torch_utils import PIN_MEMORY, async_tensor_h2d
from vllm.v1.kv_cache_interface import group_kernel_blocks

log = logging.getLogger(__name__)

COPIED = b"+"
FAILED = b"-"


@dataclass
class PageLayout:
    """One rank's share of a group's page. Its ``repr`` is part of the keys of stored blocks."""

    num_bytes: int
    layers: tuple[object, ...]  # the memory order, and each layer's backend, dtype and shape


class GroupPages(NamedTuple):
    """The blocks of one group in a copy. Each has as many pages."""

    group_id: int
    page_ids: list[int]
    offsets: list[int]  # of each block in the staging file


class PageCopier:
    """``runner`` is vLLM's model runner. Each copy ends by writing COPIED or FAILED to a pipe."""

    def __init__(self, runner: Any, rank: int, group_ids: Sequence[int]) -> None:
        self.layouts: list[PageLayout] = []  # by group; empty if the pages cannot be copied
        self._rank = rank
        self._device = runner.device
        self._backend: Any = torch.get_device_module(runner.device)
        self._stream = self._backend.Stream()
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="kv-copies")
        self._layers: dict[int, list[Tensor]] = {}  # by group: byte views, indexed by page id
        try:
            for group_id in group_ids:
                self._add_group(runner, group_id)
        except Exception:  # the model must still start
            log.exception("rank %d: cannot copy this model's KV pages", rank)
            self.layouts = []

    def connect(self, staging_path: str, pipe_path: str) -> None:
        self._staging = np.asarray(np.memmap(staging_path, np.uint8, "r+"))
        self._pipe = os.open(pipe_path, os.O_WRONLY)

    @torch.inference_mode()
    def start(self, groups: Sequence[GroupPages], *, to_device: bool) -> None:
        """It never raises, which would desynchronise the ranks."""
        try:
            if to_device:
                copy = partial(self._write, groups)
            else:
                copy = partial(self._read, groups, [self._gather(group) for group in groups])
            self._stream.wait_stream(self._backend.current_stream())  # a running step may still write to freed pages
        except Exception:  # noqa: BLE001  # such as no memory for the gathered pages
            self._fail()
        else:
            self._thread.submit(self._run, copy)

    def _add_group(self, runner: Any, group_id: int) -> None:
        config = runner.kv_cache_config
        modules = runner.vllm_config.compilation_config.static_forward_context
        views = {}  # by address, since layers may share their KV cache
        facts = []
        for name in config.kv_cache_groups[group_id].layer_names:
            if runner.kv_caches_by_layer[name].dim() == 1:
                raise ValueError(f"{name} has the whole KV cache, instead of a view of its own pages")
            cache = group_kernel_blocks(runner.kv_caches_by_layer[name], config.num_blocks)
            views[cache.data_ptr()] = cache.view(torch.uint8)
            facts.append((modules[name].get_attn_backend().get_name(), str(cache.dtype), tuple(cache.shape[1:])))
        self._layers[group_id] = list(views.values())
        order = runner.vllm_config.cache_config.get_resolved_kv_cache_layout().name
        self.layouts.append(PageLayout(sum(layer[0].numel() for layer in views.values()), (order, *facts)))

    @torch.inference_mode()
    def _run(self, copy: Callable[[], None]) -> None:
        try:
            with self._backend.stream(self._stream):
                try:
                    copy()
                finally:
                    self._synchronise()  # even a failed write must end before its pages are freed
        except Exception:  # noqa: BLE001  # reported
            self._fail()
        else:
            os.write(self._pipe, COPIED)

    def _fail(self) -> None:
        log.exception("rank %d: failed to copy KV pages", self._rank)
        os.write(self._pipe, FAILED)

    def _gather(self, group: GroupPages) -> Tensor:
        """Return a row for each block."""
        page_ids = self._page_ids(group)
        pages = torch.cat([layer[page_ids].flatten(1) for layer in self._layers[group.group_id]], dim=1)
        return pages.view(len(group.offsets), -1)

    def _read(self, groups: Sequence[GroupPages], gathered: Sequence[Tensor]) -> None:
        on_host = [blocks.to("cpu", non_blocking=True) for blocks in gathered]
        self._synchronise()
        for group, blocks in zip(groups, on_host, strict=True):
            for offset, block in zip(group.offsets, blocks.numpy(), strict=True):
                self._share(offset, len(block))[:] = block

    def _write(self, groups: Sequence[GroupPages]) -> None:
        for group in groups:
            layers = self._layers[group.group_id]
            sizes = [layer[0].numel() for layer in layers]
            host = torch.empty(len(group.page_ids), sum(sizes), dtype=torch.uint8, device="cpu", pin_memory=PIN_MEMORY)
            for offset, block in zip(group.offsets, host.view(len(group.offsets), -1).numpy(), strict=True):
                block[:] = self._share(offset, len(block))
            page_ids = self._page_ids(group)
            parts = host.to(self._device, non_blocking=True).split_with_sizes(sizes, dim=1)
            for layer, part in zip(layers, parts, strict=True):
                layer[page_ids] = part.reshape(-1, *layer.shape[1:])

    def _share(self, block_offset: int, num_bytes: int) -> np.ndarray[Any, Any]:
        """Return this rank's part of a block in the staging file."""
        start = block_offset + self._rank * num_bytes
        return self._staging[start : start + num_bytes]

    def _page_ids(self, group: GroupPages) -> Tensor:
        page_ids: Tensor = async_tensor_h2d(group.page_ids, device=self._device, dtype=torch.int64)
        return page_ids

    def _synchronise(self) -> None:
        """Wait for the current stream only."""
        event = self._backend.Event()
        event.record()
        event.synchronize()
