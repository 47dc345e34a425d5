"""Copies KV pages between one rank's device and the memory tier's arena, in its own thread and stream.

A page is what vLLM calls a block; see ``kv_blocks``, which decides what is copied and holds the pages meanwhile. The
host never touches their bytes. Whole records cross the bus, and the device rearranges them in a buffer of its own,
because a stored block has one order of bytes however the attention backend lays out its layers.
"""

import logging
import mmap
import os
import struct
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import batched
from typing import Any, NamedTuple

import torch
from torch import Tensor
from vllm.distributed.device_communicators.cuda_wrapper import CudaRTLibrary
from vllm.utils.torch_utils import async_tensor_h2d
from vllm.v1.kv_cache_interface import group_kernel_blocks

from paceline.cache.prefixes.arena import REGION_BYTES

log = logging.getLogger(__name__)

REPORT = struct.Struct("d")  # a copy's seconds
FAILED = -1.0
BUFFER_BYTES = 128 << 20  # of device memory, or one block if that is larger


@dataclass
class PageLayout:
    """One rank's share of a group's page. Its ``repr`` is part of the keys of stored blocks."""

    num_bytes: int
    layers: tuple[object, ...]  # the memory order, and each layer's backend, dtype and shape


@dataclass
class CopierState:
    is_pinned: bool = False
    problem: str = ""  # why it cannot copy


class BlockPages(NamedTuple):
    page_ids: list[int]
    parts: list[tuple[int, int]]  # the offset in the arena and the size of each, for all ranks


class Transfer(NamedTuple):
    to_device: bool
    groups: dict[int, list[BlockPages]]  # by vLLM's id; a group's blocks have as many pages


class PageCopier:
    """``runner`` is vLLM's model runner. Each transfer ends by writing a REPORT to a pipe."""

    def __init__(self, runner: Any, rank: int, group_ids: Sequence[int]) -> None:
        self.layouts: list[PageLayout] = []  # by group; empty if the pages cannot be copied
        self._rank = rank
        self._device = runner.device
        self._backend: Any = torch.get_device_module(runner.device)
        self._stream = self._backend.Stream()
        # A new thread would otherwise open a context on the first GPU.
        self._thread = ThreadPoolExecutor(1, "kv-copies", self._backend.set_device, (runner.device,))
        self._layers: dict[int, list[Tensor]] = {}  # by group: byte views, indexed by page id
        try:
            for group_id in group_ids:
                self._add_group(runner, group_id)
        except Exception:  # the model must still start
            log.exception("rank %d: cannot copy this model's KV pages", rank)
            self.layouts = []

    def connect(self, arena_path: str, pipe_path: str, max_block_bytes: int) -> bool:
        """Map the arena, and return whether it could be pinned. Copies are slower otherwise."""
        with open(arena_path, "r+b") as file:
            memory = mmap.mmap(file.fileno(), 0)
        memory.madvise(mmap.MADV_DONTDUMP)
        self._arena = torch.frombuffer(memory, dtype=torch.uint8)
        self._pipe = os.open(pipe_path, os.O_WRONLY)
        buffer_bytes = max(BUFFER_BYTES, max_block_bytes)
        self._buffer = torch.empty(buffer_bytes, dtype=torch.uint8, device=self._device)
        return self._device.type == "cuda" and _pin(self._arena)

    def start(self, transfers: Sequence[Transfer]) -> None:
        """It never raises, which would desynchronise the ranks."""
        launched = None
        try:
            launched = self._record_event()
        except Exception:
            log.exception("rank %d: failed to start copying KV pages", self._rank)
        for transfer in transfers:
            self._thread.submit(self._run, transfer, launched)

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
    def _run(self, transfer: Transfer, launched: Any) -> None:
        seconds = FAILED
        try:
            launched.synchronize()  # a running step may write the pages that are read, or ones that were freed
            started_s = time.perf_counter()
            with self._backend.stream(self._stream):
                try:
                    for group_id, blocks in transfer.groups.items():
                        self._copy_group(self._layers[group_id], blocks, to_device=transfer.to_device)
                finally:
                    self._record_event().synchronize()  # even a failed copy must end before its memory is reused
            seconds = time.perf_counter() - started_s
        except Exception:
            log.exception("rank %d: failed to copy KV pages", self._rank)
        os.write(self._pipe, REPORT.pack(seconds))

    def _copy_group(self, layers: Sequence[Tensor], blocks: Sequence[BlockPages], *, to_device: bool) -> None:
        layer_bytes = [layer[0].numel() for layer in layers]
        share_bytes = len(blocks[0].page_ids) * sum(layer_bytes)
        for batch in batched(blocks, len(self._buffer) // share_bytes, strict=False):
            buffer = self._buffer[: len(batch) * share_bytes]
            on_host = [span for block in batch for span in self._share(block, share_bytes)]
            on_device = buffer.split_with_sizes([len(span) for span in on_host])
            page_ids = [page_id for block in batch for page_id in block.page_ids]
            index = async_tensor_h2d(page_ids, device=self._device, dtype=torch.int64)
            parts = buffer.view(len(page_ids), -1).split_with_sizes(layer_bytes, dim=1)
            if to_device:
                torch._foreach_copy_(on_device, on_host, non_blocking=True)  # one call, without the GIL
            for layer, part in zip(layers, parts, strict=True):
                pages, rows = _as_words(layer, torch.unflatten(part, 1, layer.shape[1:]))
                if to_device:
                    pages[index] = rows
                else:
                    rows.copy_(pages[index])
            if not to_device:
                torch._foreach_copy_(on_host, on_device, non_blocking=True)

    def _share(self, block: BlockPages, share_bytes: int) -> Iterator[Tensor]:
        """Yield this rank's bytes of a block in the arena."""
        start = self._rank * share_bytes  # within the part
        for offset, size in block.parts:
            first, last = max(start, 0), min(start + share_bytes, size)
            if first < last:
                yield self._arena[offset + first : offset + last]
            start -= size

    def _record_event(self) -> Any:
        """Return an event that waits for the current stream only."""
        event = self._backend.Event()
        event.record()
        return event


def _pin(arena: Tensor) -> bool:
    """Register memory with the driver, as vLLM's own offloading does. The process's end releases it."""
    try:
        runtime = CudaRTLibrary()
    except AssertionError, AttributeError, OSError:
        log.exception("cannot load the CUDA runtime to pin host memory")
        return False
    for region in torch.split(arena, REGION_BYTES):
        if code := runtime.cudaHostRegister(region.data_ptr(), len(region)):
            runtime.cudaGetLastError()  # or the next kernel launch would report it
            log.warning("cudaHostRegister failed with error %d", code)
            return False
    return True


def _as_words(*tensors: Tensor) -> Sequence[Tensor]:
    """Indexing moves one element at a time, so it is several times faster with the widest that fits."""
    sizes = (size for one in tensors for size in (one.shape[-1], one.storage_offset(), *one.stride()[:-1]))
    return tensors if any(size % 8 for size in sizes) else [tensor.view(torch.int64) for tensor in tensors]
