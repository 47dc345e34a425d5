"""Finds, allocates and publishes the cache tiers' blocks in vLLM's prefix cache. ``page_copies`` copies them.

A block is a run of one group's pages, which vLLM itself calls blocks. Its bytes are ordered by rank, page and layer.
"""

import math
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from itertools import chain, islice, takewhile
from typing import Any

from vllm.platforms import current_platform
from vllm.sampling_params import SamplingParams
from vllm.v1.core.kv_cache_utils import make_block_hash_with_group_id
from vllm.v1.core.single_type_kv_cache_manager import FullAttentionManager, MambaManager, SlidingWindowManager
from vllm.v1.engine.core import EngineCore
from vllm.v1.kv_cache_interface import MambaSpec
from vllm.v1.request import Request

from paceline.cache.prefixes.blocks import make_layout_digest
from paceline.common.config.verifier import TRANSIT_BYTES
from paceline.common.runtime.machine.memory_files import create_memory_file
from paceline.common.runtime.programs.command import Progress
from paceline.common.runtime.programs.process import WARNING
from paceline.common.types.images import ImageSpan
from paceline.engine.kv_cache.block_cache import CacheDescription
from paceline.engine.kv_cache.block_layout import Block, BlockLayout, LayerGroup, Part, piece_sizes
from paceline.engine.kv_cache.capacity import format_bytes
from paceline.engine.kv_cache.sizes import block_pages
from paceline.vllm_adapter.images import VllmImages
from paceline.vllm_adapter.page_copies import FAILED, REPORT, BlockPages, Transfer
from paceline.vllm_adapter.requests import as_prompt, cache_salt

Pages = list[Any]  # vLLM's ``KVCacheBlock``s


class _UnsupportedError(Exception):
    """The engine runs without cache tiers."""


def why_unsupported(core: EngineCore) -> str:
    """Return why this engine's prefixes cannot be copied, or an empty string."""
    parallel = core.vllm_config.parallel_config
    managers = {group.manager_cls for group in core.scheduler.kv_cache_config.kv_cache_groups if group.prefix_cacheable}
    if not (managers and core.vllm_config.cache_config.enable_prefix_caching):
        return "cache tiers need vLLM's prefix caching"
    if others := managers - {FullAttentionManager, SlidingWindowManager, MambaManager}:
        kinds = ", ".join(sorted(manager.__name__.removesuffix("Manager") for manager in others))
        return f"cache tiers do not support this kind of KV cache: {kinds}"
    if parallel.world_size != parallel.tensor_parallel_size or parallel.decode_context_parallel_size > 1:
        return "cache tiers do not support context parallelism"
    if parallel.nnodes > 1 or parallel.use_ray:
        return "cache tiers need all ranks in one container"
    return ""


def _reach(group: Any) -> int:
    if group.manager_cls is SlidingWindowManager:
        return int(group.manager_config.params.sliding_window) - 1
    return int(group.manager_cls is MambaManager)


class VllmBlockCache:
    """Implements ``BlockCache``.

    Args:
        head: Identifies the head whose pages are among the target's. Empty without one.
        restart_requests: Makes vLLM free the running requests, which caches their checkpoints, and add them again.
        choose_budget: Returns the memory tier's size, given the layout and the bytes of the engine's whole KV cache.
    """

    def __init__(
        self,
        core: EngineCore,
        head: Sequence[object],
        restart_requests: Callable[[], None],
        images: VllmImages | None,
        *,
        numerics_class: str,
        choose_budget: Callable[[BlockLayout, int], int],
        progress: Progress,
    ) -> None:
        self.core = core
        self.pool = core.scheduler.kv_cache_manager.block_pool
        self._restart_requests = restart_requests
        self._images = images
        all_groups = core.scheduler.kv_cache_config.kv_cache_groups
        self.group_ids = [index for index, group in enumerate(all_groups) if group.prefix_cacheable]  # by our groups
        self.page_tokens = [all_groups[index].block_size for index in self.group_ids]
        self._transfers: list[Transfer] = []  # to be launched
        self._call: Future[Any] | None = None  # that launched the last ones
        self._reports: list[int] = []  # a pipe from each rank
        self._descriptors: list[int] = []
        try:
            if reason := why_unsupported(core):
                raise _UnsupportedError(reason)
            self.layout = self._describe([all_groups[index] for index in self.group_ids], head, numerics_class)
            self.description = self._connect(choose_budget, progress)
        except _UnsupportedError as error:
            self.close()
            self.description = CacheDescription(unsupported=str(error))

    def close(self) -> None:
        while self._descriptors:
            os.close(self._descriptors.pop())

    def new_prefix(self, cache_scope: str, tokens: Sequence[int], images: Sequence[ImageSpan]) -> VllmPrefix:
        request = Request(  # never scheduled: it only hashes the pages as a session's request does
            request_id="prefix",
            prompt_token_ids=as_prompt(tokens),
            sampling_params=SamplingParams(),
            pooling_params=None,
            mm_features=self._images.positions(images) if self._images else None,
            cache_salt=cache_salt(cache_scope),
            block_hasher=self.core.request_block_hasher,
        )
        return VllmPrefix(self, request)

    def checkpoint_requests(self) -> None:
        self._restart_requests()

    def queue_copy(
        self, blocks: Sequence[Block], pages: Sequence[Pages], offsets: Sequence[int], *, to_device: bool
    ) -> None:
        groups: dict[int, list[BlockPages]] = {}
        remaining = iter(offsets)
        for block, own_pages in zip(blocks, pages, strict=True):
            parts = [(next(remaining), part.num_bytes) for part in self.layout.parts[block.group]]
            page_ids = [page.block_id for page in own_pages]
            groups.setdefault(self.group_ids[block.group], []).append(BlockPages(page_ids, parts))
        self._transfers.append(Transfer(to_device, groups))

    def start_copies(self) -> None:
        if not self._transfers:
            return
        if self._call is not None:
            self._call.result()  # it has arrived; unread replies would fill the ranks' queues
        transfers, self._transfers = self._transfers, []
        self._call = self.core.model_executor.collective_rpc("copy_pages", args=(transfers,), non_block=True)

    def wait_for_copy(self) -> float:
        reports: list[float] = [REPORT.unpack(os.read(pipe, REPORT.size))[0] for pipe in self._reports]
        if FAILED in reports:
            raise RuntimeError(f"{reports.count(FAILED)} of {len(reports)} ranks failed to copy their KV pages")
        return max(reports)

    def _describe(self, vllm_groups: Sequence[Any], head: Sequence[object], numerics_class: str) -> BlockLayout:
        by_rank = self.core.model_executor.collective_rpc("describe_pages", args=(self.group_ids,))
        if not all(by_rank):
            raise _UnsupportedError("cache tiers cannot copy this model's KV pages; see the verifier's log")
        page_bytes = [sum(layout.num_bytes for layout in shares) for shares in zip(*by_rank, strict=True)]
        reaches = list(map(_reach, vllm_groups))
        # Checkpoints lie at the ends of pages, so only a plain model's small pages can be joined.
        num_pages = block_pages(page_bytes[0]) if reaches == [0] else 1
        sizes = zip(self.page_tokens, page_bytes, reaches, strict=True)
        groups = tuple(LayerGroup(num_pages * tokens, num_pages * size, reach) for tokens, size, reach in sizes)
        page_tokens = self.core.scheduler.block_size
        facts = [*chain.from_iterable(by_rank), *head]
        if reaches != [0]:
            specs = (spec for group in vllm_groups for spec in group.kv_cache_specs.values())
            states = [(spec.shapes, spec.dtypes) for spec in specs if isinstance(spec, MambaSpec)]  # pages of raw bytes
            facts += groups, states
        lookahead = self.pool.num_hash_lookahead_tokens
        is_plain = reaches == [0] and not lookahead  # its blocks are stored whole, as release 0.5.0 did
        return BlockLayout(
            groups,
            tuple(_parts(index, group.block_bytes, is_whole=is_plain) for index, group in enumerate(groups)),
            alignment=num_pages * page_tokens,
            hash_tokens=math.gcd(*(group.block_tokens for group in groups)),
            numerics_class=numerics_class,
            digest=make_layout_digest("vllm", page_tokens, num_pages, *facts),
            lookahead=lookahead,
        )

    def _connect(self, choose_budget: Callable[[BlockLayout, int], int], progress: Progress) -> CacheDescription:
        """Create the arena, which ends with the last process that maps it, and have every rank pin it."""
        num_ranks = self.core.vllm_config.parallel_config.world_size
        sizes = zip(self.layout.groups, self.page_tokens, strict=True)
        page_bytes = max(group.block_bytes * tokens // group.block_tokens for group, tokens in sizes)
        engine_bytes = self.core.scheduler.kv_cache_config.num_blocks * page_bytes
        is_gpu = not current_platform.is_cpu()
        if not (budget := choose_budget(self.layout, engine_bytes)):
            raise _UnsupportedError("too little host memory is free; add memory, or raise its limit")
        if is_gpu:
            progress(f"pinning {format_bytes(budget)} of host memory for the prefix cache")
        self._descriptors.append(arena := create_memory_file("paceline-kv"))
        os.ftruncate(arena, budget + TRANSIT_BYTES)
        pipes = [os.pipe() for _ in range(num_ranks)]
        self._descriptors += chain.from_iterable(pipes)
        self._reports = [reading for reading, _ in pipes]
        arena_path, *pipe_paths = (f"/proc/{os.getpid()}/fd/{one}" for one in (arena, *(end for _, end in pipes)))
        share_bytes = max(group.block_bytes for group in self.layout.groups) // num_ranks
        states = self.core.model_executor.collective_rpc("connect_copier", args=(arena_path, pipe_paths, share_bytes))
        if problem := max(state.problem for state in states):
            raise _UnsupportedError(problem)
        is_pinned = all(state.is_pinned for state in states)
        if is_gpu and not is_pinned:
            progress(f"{WARNING}the prefix cache's host memory could not be pinned, so its copies are slower")
        return CacheDescription(self.layout, arena_path=arena_path, budget_bytes=budget, is_resident=is_pinned)


def _parts(group: int, block_bytes: int, *, is_whole: bool) -> tuple[Part, ...]:
    sizes = [block_bytes] if is_whole else piece_sizes(block_bytes)
    return tuple(Part(f"{group} {piece}" if group or piece else "", size) for piece, size in enumerate(sizes))


class VllmPrefix:
    """Implements ``CachedPrefix``. Its lookups only read dicts."""

    def __init__(self, cache: VllmBlockCache, request: Request) -> None:
        self._cache = cache
        self._request = request
        self._pool = cache.pool
        self._layout = cache.layout
        self._reads: deque[Pages] = deque()
        # During a load:
        self._resident: Pages = []
        self._blocks: Sequence[Block] = ()
        self._new_pages: list[Pages] = []
        self._num_started = 0

    def extend(self, tokens: Sequence[int]) -> None:
        self._request.append_output_token_ids(list(tokens))

    def count_resident(self, limit: int) -> int:
        return self._count(limit, lambda page: True)

    def count_resumable(self, limit: int) -> int:
        coordinator = self._cache.core.scheduler.kv_cache_manager.coordinator
        while True:
            _, limit, _ = coordinator.find_longest_cache_hit(self._request.block_hashes, limit)
            if not limit % self._layout.alignment:
                return limit
            limit -= limit % self._layout.alignment

    def count_in_use(self, limit: int) -> int:
        return self._count(limit, lambda page: page.ref_cnt > 0)

    def read(self, blocks: Sequence[Block], offsets: Sequence[int]) -> int:
        pages = []
        for block in blocks:
            if len(found := self._pages_of(block)) < len(self._page_ends(block)):
                break
            pages.append(found)
        if pages:
            self._cache.queue_copy(blocks[: len(pages)], pages, offsets, to_device=False)
            self._reads.append(list(chain.from_iterable(pages)))
            self._pool.touch(self._reads[-1])
        return len(pages)

    def finish_read(self) -> None:
        self._pool.free_blocks(reversed(self._reads.popleft()))

    def begin_load(self, blocks: Sequence[Block]) -> None:
        end = self.count_resident(max(block.end for block in blocks))
        if blocks[0].end > end + self._layout.alignment:  # part of the prefix was evicted since the lookup
            return
        full_blocks = self._layout.full_blocks(0, end)
        resident = [page for block in full_blocks for page in self._pages_of(block)]
        counts = [len(self._page_ends(block)) for block in blocks]
        # Idle resident pages count as free. Running requests keep spare pages, or the load would preempt them.
        num_spare = len(self._cache.core.scheduler.running) * len(self._layout.groups)
        if sum(counts) + sum(page.ref_cnt == 0 for page in resident) + num_spare > self._pool.get_num_free_blocks():
            return
        self._pool.touch(resident)
        self._resident = resident
        self._blocks = blocks
        new_pages = iter(self._pool.get_new_blocks(sum(counts)))
        self._new_pages = [list(islice(new_pages, count)) for count in counts]
        self._num_started = 0

    def write(self, count: int, offsets: Sequence[int]) -> int:
        if not self._blocks:
            return 0
        part = slice(self._num_started, self._num_started + count)
        self._num_started += count
        self._cache.queue_copy(self._blocks[part], self._new_pages[part], offsets, to_device=True)
        return count

    def finish_load(self, num_written: int) -> None:
        for block, pages in zip(self._blocks[:num_written], self._new_pages, strict=False):
            for end, page in zip(self._page_ends(block), pages, strict=True):
                key = make_block_hash_with_group_id(self._hash(end), self._cache.group_ids[block.group])
                self._pool._insert_block_hash(key, page, num_tokens=end)  # noqa: SLF001  # its callers take a whole block table
        held = [*self._resident, *chain.from_iterable(self._new_pages)]
        self._pool.free_blocks(reversed(held))  # the end of a prefix is evicted first
        self._resident = []
        self._blocks = ()
        self._new_pages = []

    def _count(self, limit: int, counts: Callable[[Any], bool]) -> int:
        for index, group in enumerate(self._layout.groups):
            if not group.reach:
                size = self._cache.page_tokens[index]
                pages = takewhile(counts, self._leading_pages(index, range(size, limit + 1, size)))
                limit = size * len(list(pages))
        return limit - limit % self._layout.alignment

    def _page_ends(self, block: Block) -> range:
        size = self._cache.page_tokens[block.group]
        return range(block.end - self._layout.groups[block.group].block_tokens + size, block.end + 1, size)

    def _hash(self, end: int) -> Any:
        return self._request.block_hashes[end // self._pool.hash_block_size - 1]

    def _pages_of(self, block: Block) -> Pages:
        return list(self._leading_pages(block.group, self._page_ends(block)))

    def _leading_pages(self, group: int, ends: Iterable[int]) -> Iterator[Any]:
        """Yield a group's pages with these ends, up to the first that is not cached."""
        group_ids = [self._cache.group_ids[group]]
        found = (self._pool.get_cached_block(self._hash(end), group_ids) for end in ends)
        return (page for [page] in takewhile(bool, found))
