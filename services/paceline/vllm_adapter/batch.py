"""Keeps vLLM's requests in step with the verifier's.

vLLM expects every request to run in every step. Here a request is held unless a launch resumes it. vLLM may have to
forget a request, which is then added again from its tokens, under a new name, when it may run.
"""

from collections.abc import Iterable
from itertools import count
from typing import Any

from vllm.v1.core.single_type_kv_cache_manager import SlidingWindowManager
from vllm.v1.engine.core import EngineCore
from vllm.v1.request import Request, RequestStatus

from paceline.engine.interface import EngineInfo
from paceline.engine.round_engine import NewRequest
from paceline.engine.round_requests import CompileGrammar, RoundRequest, RoundRequests
from paceline.vllm_adapter.images import VllmImages
from paceline.vllm_adapter.requests import make_request

HELD = 2**62  # a step number that the scheduler never reaches
RUNNING = RequestStatus.RUNNING


class Entry(RoundRequest):
    def __init__(self, source: NewRequest, info: EngineInfo) -> None:
        super().__init__(source, info)
        self.request: Any = None  # vLLM's ``Request``, while vLLM knows it
        self.has_logprobs = source.sampling.logprobs is not None or source.sampling.prompt_logprobs is not None
        self.num_head_drafts = 0  # that vLLM's own speculator leaves on the device after the last launched step
        self.takes_drafts = True  # until its grammar can no longer look ahead, or they make logits non-finite
        self.has_bad_pages = False  # its KV cache may hold NaN
        self.num_preempted_tokens = 0  # computed tokens lost by the last preemption

    @property
    def is_sampling(self) -> bool:
        """Whether a step in flight yields its next output."""
        return self.request is not None and self.request.num_output_placeholders > 0


class VllmBatch:
    def __init__(
        self, core: EngineCore, info: EngineInfo, compile_grammar: CompileGrammar, images: VllmImages | None
    ) -> None:
        self.entries = RoundRequests(Entry, info, compile_grammar, self.forget)
        self.by_name: dict[str, Entry] = {}  # those that vLLM knows
        self.has_aborts = False  # of which the workers hear with the next step
        self.num_preemptions = 0
        self._core = core
        self._info = info
        self._images = images
        self._names = map(str, count())  # vLLM's request ids, which are never reused
        managers = core.scheduler.kv_cache_manager.coordinator.single_type_managers
        self._windows = [one for one in managers if type(one) is SlidingWindowManager and one.enable_caching]

    def resume(self, entries: Iterable[Entry]) -> tuple[dict[str, Entry], list[str]]:
        """Let these run in the next step. Return the decodes by name, and the others' names."""
        self.has_aborts = False
        if len(self.entries.runnable) < len(self.entries.by_id):
            self._forget_preempted()
        decodes = {}
        others = []
        for entry in entries:
            request = entry.request
            if request is not None and request.status is RUNNING and not request.is_prefill_chunk:
                decodes[request.request_id] = entry
            else:
                if request is None or request.is_finished():
                    request = self._add(entry)
                if request is None:
                    continue
                others.append(request.request_id)
            request.next_decode_eligible_step = 0
        return decodes, others

    def hold_all(self) -> None:
        for request in self._core.scheduler.running:
            request.next_decode_eligible_step = HELD

    def on_preempted(self, name: str) -> None:
        entry = self.by_name[name]
        assert entry.request is not None, name
        self.num_preemptions += 1
        entry.num_preempted_tokens = max(entry.num_preempted_tokens, entry.request.num_tokens - 1)
        if entry not in self.entries.runnable:
            self.forget(entry)

    def forget(self, entry: Entry) -> None:
        if entry.request is not None:
            name = entry.request.request_id
            if entry.has_bad_pages:
                self._abort_and_discard(name)
            else:
                self._cache_windows(entry.request)
                self._core.abort_requests([name])
            entry.has_bad_pages = False
            entry.request = None
            del self.by_name[name]
            self.has_aborts = True

    def forget_all(self) -> None:
        for entry in list(self.by_name.values()):
            self.forget(entry)

    def _abort_and_discard(self, name: str) -> None:
        """Keep a request's pages from all others. Attention multiplies unused slots by 0, which a NaN survives."""
        cache = self._core.scheduler.kv_cache_manager
        pages = [page for group in cache.get_blocks(name).blocks for page in group if not page.is_null]
        self._core.abort_requests([name])  # which may cache a recurrent state
        cache.evict_blocks({page.block_id for page in pages})
        if unshared := [page.block_id for page in pages if not page.ref_cnt]:
            self._core.model_executor.collective_rpc("zero_pages", args=(unshared,))

    def _cache_windows(self, request: Request) -> None:
        """Let a later request resume near this one's end. vLLM keeps a state there, but only a prompt's windows."""
        cache = self._core.scheduler.kv_cache_manager
        pool = cache.block_pool
        num_hashed = len(request.block_hashes) * pool.hash_block_size
        end = min(num_hashed, request.num_tokens - 1, request.num_computed_tokens - request.num_in_flight_tokens)
        end -= end % self._core.scheduler.block_size
        for manager in self._windows if end > 0 else ():
            pages = manager.req_to_blocks.get(request.request_id, [])[: end // manager.block_size]
            is_new = [page.block_hash is None for page in pages]
            pool.cache_full_blocks(request, pages, 0, len(pages), manager.block_size, manager.kv_cache_group_id, is_new)

    def _forget_preempted(self) -> None:
        """The hold applies only to running requests."""
        for entry in self.entries.by_id.values() - self.entries.runnable.keys():
            if entry.request is not None and entry.request.status is not RUNNING:
                self.forget(entry)

    def _add(self, entry: Entry) -> Request | None:
        self.forget(entry)
        try:
            features = self._images.features(entry.source.images) if self._images else ()
            request = make_request(next(self._names), entry, self._info, self._core.request_block_hasher, features)
            self._core.add_request(request)
        except Exception as error:  # noqa: BLE001  # vLLM rejected an option
            self.entries.fail(entry, error)
            return None
        entry.request = request
        self.by_name[request.request_id] = entry
        return request
