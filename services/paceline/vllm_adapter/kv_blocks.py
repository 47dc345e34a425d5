"""Finds, allocates and publishes the cache tiers' blocks in vLLM's prefix cache. ``kv_connector`` copies them.

A block is a run of pages, which vLLM itself calls blocks. Its bytes are ordered by rank, then page, then layer.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Any

import numpy as np
from vllm import envs
from vllm.sampling_params import SamplingParams
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.engine.core import EngineCore
from vllm.v1.request import Request

from paceline.engine.kv_cache.sizes import block_pages
from paceline.prefix_cache.blocks import make_layout_digest
from paceline.vllm_adapter.kv_connector import Transfer
from paceline.vllm_adapter.requests import cache_salt

GROUP = 0  # the only KV cache group
MESSAGE_OVERHEAD_BYTES = 64 << 10


class VllmBlockCache:
    """Implements ``BlockCache`` for an engine whose KV connector is Paceline's."""

    def __init__(self, core: EngineCore) -> None:
        connector = core.scheduler.get_kv_connector()
        page_bytes = sum(layout.num_bytes for layout in connector.layouts)
        self.core = core
        self.unsupported: str = connector.unsupported
        self.num_ranks = len(connector.layouts)
        self.page_tokens: int = core.scheduler.block_size
        self.pages_per_block = 0 if self.unsupported else block_pages(page_bytes)
        self.block_tokens = self.pages_per_block * self.page_tokens
        self.block_bytes: int = self.pages_per_block * page_bytes
        # Up to this size, the ranks read one copy of a message from shared memory. Above it, each is sent its own.
        self.max_message_bytes: int = (envs.VLLM_MQ_MAX_CHUNK_BYTES_MB << 20) - MESSAGE_OVERHEAD_BYTES
        self.layout_digest = make_layout_digest("vllm", self.page_tokens, self.pages_per_block, *connector.layouts)

    def new_prefix(self, cache_scope: str, tokens: Sequence[int]) -> VllmPrefix:
        request = Request(  # never scheduled: it only hashes the pages as a session's request does
            request_id="prefix",
            prompt_token_ids=list(tokens),
            sampling_params=SamplingParams(),
            pooling_params=None,
            cache_salt=cache_salt(cache_scope),
            block_hasher=self.core.request_block_hasher,
        )
        return VllmPrefix(self, request)

    def transfer(self, pages: Sequence[Any], payloads: Sequence[memoryview] = ()) -> list[Any]:
        """Write ``payloads`` to ``pages``, or else return each rank's shard of them."""
        blocks = [np.frombuffer(data, np.uint8).reshape(self.num_ranks, self.pages_per_block, -1) for data in payloads]
        step = SchedulerOutput.make_empty()
        step.kv_connector_metadata = Transfer([page.block_id for page in pages], blocks)
        shards = self.core.model_executor.execute_model(step).kv_connector_output.kv_connector_worker_meta.shards
        if len(shards) < self.num_ranks:
            raise RuntimeError(f"only {len(shards)} of {self.num_ranks} ranks copied their KV pages")
        return [shards[rank] for rank in range(self.num_ranks)]


class VllmPrefix:
    """Implements ``CachedPrefix``."""

    def __init__(self, cache: VllmBlockCache, request: Request) -> None:
        self._cache = cache
        self._request = request
        self._pool = cache.core.scheduler.kv_cache_manager.block_pool
        self._size = cache.pages_per_block
        self._held: list[Any] = []  # during a load: the resident pages, then the new ones
        self._num_resident = 0
        self._num_valid = 0  # resident or written

    def extend(self, tokens: Sequence[int]) -> None:
        self._request.append_output_token_ids(list(tokens))

    def count_resident(self) -> int:
        return len(self._lookup(range(len(self._request.block_hashes) // self._size))) // self._size

    def read(self, indices: Sequence[int]) -> list[Sequence[memoryview]]:
        pages = self._lookup(indices)
        if not pages:
            return []
        shards = [shard.reshape(len(pages) // self._size, -1) for shard in self._cache.transfer(pages)]
        return [[memoryview(part) for part in parts] for parts in zip(*shards, strict=True)]

    def begin_load(self, start: int, end: int) -> bool:
        resident = self._lookup(range(start))
        num_new = (end - start) * self._size
        # Idle resident pages count as free. Each running request keeps a spare page, or the load would preempt it.
        num_needed = num_new + sum(page.ref_cnt == 0 for page in resident) + len(self._cache.core.scheduler.running)
        if len(resident) < start * self._size or num_needed > self._pool.get_num_free_blocks():
            return False
        self._pool.touch(resident)
        self._held = resident + self._pool.get_new_blocks(num_new)
        self._num_resident = self._num_valid = len(resident)
        return True

    def write(self, payloads: Sequence[memoryview]) -> None:
        per_message = max(1, self._cache.max_message_bytes // self._cache.block_bytes)
        for start in range(0, len(payloads), per_message):
            part = payloads[start : start + per_message]
            end = self._num_valid + len(part) * self._size
            self._cache.transfer(self._held[self._num_valid : end], part)
            self._num_valid = end

    def finish_load(self) -> None:
        held, self._held = self._held, []
        if held:
            page_tokens = self._cache.page_tokens
            self._pool.cache_full_blocks(self._request, held, self._num_resident, self._num_valid, page_tokens, GROUP)
            self._pool.free_blocks(reversed(held))  # the end of a prefix is evicted first

    def _lookup(self, indices: Iterable[int]) -> list[Any]:
        """Return the pages of these blocks, up to the first block that lacks one. Only reads a dict."""
        hashes = self._request.block_hashes
        wanted = (page for index in indices for page in hashes[index * self._size : (index + 1) * self._size])
        pages = [found[0] for found in takewhile(bool, (self._pool.get_cached_block(page, [GROUP]) for page in wanted))]
        return pages[: len(pages) - len(pages) % self._size]
