"""A vLLM executor whose steps run on ``timed_device``. The real worker only describes the model's KV cache."""

import mmap
import os
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import accumulate
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import torch
from paceline.common.types.draft_tree import TOKEN_BYTES
from paceline.vllm_adapter.lookups import search_length
from paceline.vllm_adapter.page_copies import BUFFER_BYTES, REPORT, CopierState, Transfer
from paceline.vllm_adapter.step_inputs import NO_DRAFT, PlacedDraft, StepDrafts
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.executor.uniproc_executor import UniProcExecutor
from vllm.v1.outputs import LogprobsLists, ModelRunnerOutput

from bench.vllm_engine.timed_device import PANEL_KEY, HashedText, Panel, StepQueue

# The host time of a step, which is spent here as CPU time. ``runner_cost`` measures these.
RUNNER_S = 2.7e-3
RUNNER_S_PER_REQUEST = 2.8e-6
INJECTION_S = 0.5e-3  # Paceline's worker alone, in a step with drafts that are not a head's
INJECTION_S_PER_REQUEST = 2.5e-6
LOOKUP_S = 0.4e-3  # in a step that continues a head's drafts; assumed from its 25 kernels, beside the injection's 35
LOOKUP_DEVICE_S = 0.1e-3  # assumed likewise; the texts also cross the bus, since vLLM keeps them in host memory
# A copy of KV pages. NVIDIA's H100 datasheet gives 64 GB/s each way for PCIe 5, and 3.35 TB/s for the SXM's memory.
COPY_BYTES_PER_S = 32e9  # half of PCIe's rate
GATHER_BYTES_PER_S = 3.35e12 / 8  # a gather and a concatenation each read and write, at half of the memory's rate
COPY_LAUNCH_S = 0.5e-3  # assumed host time, for a kernel in each of 36 layers


class PendingOutput(Future[Any]):
    """Like vLLM's future for a CUDA event, it waits in the caller's thread and releases the GIL."""

    def __init__(self, output: ModelRunnerOutput | None, ready_at_s: float = 0.0) -> None:
        super().__init__()
        self.output = output
        self.ready_at_s = ready_at_s

    def result(self, timeout: float | None = None) -> Any:
        sleep_until(self.ready_at_s)
        return self.output


class _TimedCopier:
    """Stands in for ``PageCopier``. Like that, it runs one transfer at a time, and the host copies nothing."""

    def __init__(self, queue: StepQueue, arena_path: str, pipe_paths: Sequence[str], max_block_bytes: int) -> None:
        self._queue = queue
        self._buffer_bytes = max(BUFFER_BYTES, max_block_bytes)
        with open(arena_path, "r+b") as arena:  # pinning allocates all of it
            self._arena = mmap.mmap(arena.fileno(), 0, mmap.MAP_SHARED | mmap.MAP_POPULATE)
        np.frombuffer(self._arena, np.uint8).fill(1)  # a virtual disk may skip blocks of zeros
        self._pipe = os.open(pipe_paths[0], os.O_WRONLY)
        self._thread = ThreadPoolExecutor(1)

    def start(self, transfers: Sequence[Transfer]) -> None:
        for transfer in transfers:
            num_bytes = sum(size for blocks in transfer.groups.values() for block in blocks for _, size in block.parts)
            launched_s = self._queue.submit(time.monotonic(), 0.0)
            self._queue.submit(launched_s, num_bytes / GATHER_BYTES_PER_S)  # later steps share the device with it
            self._thread.submit(self._run, num_bytes, launched_s)

    def _run(self, num_bytes: int, launched_s: float) -> None:
        sleep_until(launched_s)
        started_s = time.monotonic()
        stream = StepQueue()
        for start in range(0, num_bytes, self._buffer_bytes):
            compute_for(COPY_LAUNCH_S)
            size = min(self._buffer_bytes, num_bytes - start)
            stream.submit(time.monotonic(), size / COPY_BYTES_PER_S + size / GATHER_BYTES_PER_S)
        sleep_until(stream.submit(time.monotonic(), 0.0))
        os.write(self._pipe, REPORT.pack(time.monotonic() - started_s))


class TimedExecutor(UniProcExecutor):
    def _init_executor(self) -> None:
        self.scheduler_config.async_scheduling = True  # the default on a GPU, which the CPU platform turns off
        super()._init_executor()
        self._queue = StepQueue()
        self._panel = Panel(Path(self.vllm_config.additional_config[PANEL_KEY]))
        self._texts: dict[str, HashedText] = {}
        self._num_prefill_tokens: dict[str, int] = {}  # that remain
        self._with_logprobs: set[str] = set()
        self._sampled = PendingOutput(None)

    def initialize_from_config(self, kv_cache_configs: list[Any]) -> None:
        """Nothing touches the device's KV cache, so it need not take the host's memory."""
        untouched = lambda size, device: torch.empty(size, dtype=torch.int8)  # noqa: E731
        with mock.patch("vllm.v1.worker.utils._allocate_kv_cache_buffer", untouched):
            super().initialize_from_config(kv_cache_configs)

    def compile_or_warm_up_model(self) -> list[Any]:
        return []

    def collective_rpc(self, method: Any, *args: Any, **kwargs: Any) -> Any:
        if method == "graph_widths":  # a GPU would have captured these, so Paceline pads its batches to them
            schedule = self.speculative_config.num_speculative_tokens_per_batch_size
            return [{width: largest for _, largest, width in schedule}]
        if method == "connect_copier":
            self._copier = _TimedCopier(self._queue, *kwargs["args"])
            return [CopierState(is_pinned=True)]
        if method == "copy_pages":
            self._copier.start(*kwargs["args"])
            return PendingOutput(None)
        return super().collective_rpc(method, *args, **kwargs)

    def execute_model(self, step: SchedulerOutput, non_block: bool = False) -> Any:
        self._update_requests(step)
        if step.num_scheduled_tokens:
            self._run(step)
        forward = PendingOutput(None if step.num_scheduled_tokens else ModelRunnerOutput([]))
        return forward if non_block else forward.result()

    def sample_tokens(self, grammar_output: object, non_block: bool = False) -> Any:
        return self._sampled if non_block else self._sampled.result()

    def _run(self, step: SchedulerOutput) -> None:
        context_tokens = sum(step.scheduled_cached_reqs.num_computed_tokens)
        device_s = self._panel.step_times.step_s(step.total_num_scheduled_tokens, context_tokens)
        runner_s = self._prepare(step)
        self._sampled = PendingOutput(self._sample(step), self._queue.submit(time.monotonic(), device_s))
        self._panel.record_step(device_s, runner_s, time.process_time())

    def _prepare(self, step: SchedulerOutput) -> float:
        """Spend the host time before a launch, and return the part that is vLLM's own."""
        runner_s = RUNNER_S + RUNNER_S_PER_REQUEST * len(step.num_scheduled_tokens)
        drafts = step.scheduled_spec_decode_tokens
        compute_for(runner_s)
        if isinstance(drafts, StepDrafts) and (num_injected := len(drafts.to_inject())):
            compute_for(INJECTION_S + INJECTION_S_PER_REQUEST * num_injected + LOOKUP_S * bool(drafts.longest_text))
            if drafts.longest_text:
                num_bytes = TOKEN_BYTES * num_injected * search_length(drafts.longest_text, num_injected)
                self._queue.submit(time.monotonic(), LOOKUP_DEVICE_S + num_bytes / COPY_BYTES_PER_S)
        return runner_s

    def _new_text(self, request: Any) -> HashedText:
        return HashedText(request.prefill_token_ids)

    def _update_requests(self, step: SchedulerOutput) -> None:
        for name in step.finished_req_ids:
            self._texts.pop(name, None)
            self._num_prefill_tokens.pop(name, None)
            self._with_logprobs.discard(name)
        for request in step.scheduled_new_reqs:
            self._texts[request.req_id] = self._new_text(request)
            self._num_prefill_tokens[request.req_id] = len(request.prefill_token_ids) - request.num_computed_tokens
            self._panel.record_prefill(self._num_prefill_tokens[request.req_id])
            if request.sampling_params.logprobs is not None:
                self._with_logprobs.add(request.req_id)

    def _sample(self, step: SchedulerOutput) -> ModelRunnerOutput:
        widths = step.scheduled_spec_decode_tokens
        vocab_size = self.model_config.get_vocab_size()
        sampled: list[list[int]] = []
        for name, num_rows in step.num_scheduled_tokens.items():
            text = self._texts[name]
            if (remaining := self._num_prefill_tokens.pop(name, 0) - num_rows) > 0:
                self._num_prefill_tokens[name] = remaining
                sampled.append([])
            elif name not in widths:
                sampled.append(text.verify())
            elif isinstance(widths, StepDrafts):
                sampled.append(_verify(text, widths.placed.get(name, NO_DRAFT), len(widths[name]), vocab_size))
            else:
                sampled.append(text.verify_head(len(widths[name])))
        logprobs = _certain_logprobs(sampled) if self._with_logprobs else None
        return ModelRunnerOutput(list(step.num_scheduled_tokens), sampled_token_ids=sampled, logprobs=logprobs)


def _verify(text: HashedText, draft: PlacedDraft, width: int, vocab_size: int) -> list[int]:
    if draft.paths and (drafts := draft.after(text.tokens, vocab_size)[1]):
        return text.verify(drafts[:width])
    num_head_drafts = min(width, draft.num_head_drafts)
    return text.verify_head(num_head_drafts, min(width - num_head_drafts, draft.num_lookup_drafts))


def sleep_until(time_s: float) -> None:
    if (remaining_s := time_s - time.monotonic()) > 0:
        time.sleep(remaining_s)


def compute_for(cpu_s: float) -> None:
    until_s = time.thread_time() + cpu_s
    while time.thread_time() < until_s:
        pass


def _certain_logprobs(sampled: list[list[int]]) -> LogprobsLists:
    """The model gives its token a probability of 1. Paceline's start-up probe asks for logprobs."""
    ids = np.array([token for tokens in sampled for token in tokens], np.int32)[:, None]
    starts = list(accumulate(map(len, sampled), initial=0))
    return LogprobsLists(ids, np.zeros(ids.shape, np.float32), np.ones(len(ids), np.int32), starts)
