"""A vLLM executor whose steps run on ``timed_device``. The real worker only describes the model's KV cache."""

from __future__ import annotations

import time
from concurrent.futures import Future
from itertools import accumulate
from typing import Any

import numpy as np
from paceline.vllm_adapter.step_inputs import StepDrafts
from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.executor.uniproc_executor import UniProcExecutor
from vllm.v1.outputs import LogprobsLists, ModelRunnerOutput

from bench.vllm_engine.timed_device import TOKENS, HashedText, StepQueue


class _PendingOutput(Future[Any]):
    """Like vLLM's future for a CUDA event, it waits in the caller's thread and releases the GIL."""

    def __init__(self, output: ModelRunnerOutput | None, ready_at_s: float = 0.0) -> None:
        super().__init__()
        self._output = output
        self._ready_at_s = ready_at_s

    def result(self, timeout: float | None = None) -> Any:
        if (remaining_s := self._ready_at_s - time.monotonic()) > 0:
            time.sleep(remaining_s)
        return self._output


class TimedExecutor(UniProcExecutor):
    def _init_executor(self) -> None:
        self.scheduler_config.async_scheduling = True  # the default on a GPU, which the CPU platform turns off
        super()._init_executor()
        self._queue = StepQueue()
        self._texts: dict[str, HashedText] = {}
        self._num_prefill_tokens: dict[str, int] = {}  # that remain
        self._with_logprobs: set[str] = set()
        self._sampled = _PendingOutput(None)

    def compile_or_warm_up_model(self) -> list[Any]:
        return []

    def collective_rpc(self, method: Any, *args: Any, **kwargs: Any) -> Any:
        if method == "graph_widths":  # a GPU would have captured these, so Paceline pads its batches to them
            schedule = self.speculative_config.num_speculative_tokens_per_batch_size
            return [{width: largest for _, largest, width in schedule}]
        return super().collective_rpc(method, *args, **kwargs)

    def execute_model(self, step: SchedulerOutput, non_block: bool = False) -> Any:
        self._update_requests(step)
        if step.num_scheduled_tokens:
            self._sampled = _PendingOutput(self._sample(step), self._queue.submit(time.monotonic()))
        forward = _PendingOutput(None if step.num_scheduled_tokens else ModelRunnerOutput([]))
        return forward if non_block else forward.result()

    def sample_tokens(self, grammar_output: object, non_block: bool = False) -> Any:
        return self._sampled if non_block else self._sampled.result()

    def _update_requests(self, step: SchedulerOutput) -> None:
        for name in step.finished_req_ids:
            self._texts.pop(name, None)
            self._num_prefill_tokens.pop(name, None)
            self._with_logprobs.discard(name)
        for request in step.scheduled_new_reqs:
            self._texts[request.req_id] = HashedText(request.prefill_token_ids)
            self._num_prefill_tokens[request.req_id] = len(request.prefill_token_ids) - request.num_computed_tokens
            if request.sampling_params.logprobs is not None:
                self._with_logprobs.add(request.req_id)

    def _sample(self, step: SchedulerOutput) -> ModelRunnerOutput:
        widths = step.scheduled_spec_decode_tokens
        placed = widths.placed if isinstance(widths, StepDrafts) else {}
        sampled: list[list[int]] = []
        for name, num_rows in step.num_scheduled_tokens.items():
            text, draft = self._texts[name], placed.get(name)
            if (remaining := self._num_prefill_tokens.pop(name, 0) - num_rows) > 0:
                self._num_prefill_tokens[name] = remaining
                sampled.append([])
            elif draft is not None:
                _, drafts = draft.after(text.tokens, TOKENS.stop)
                sampled.append(text.verify(drafts[: len(widths.get(name, ()))]))
            else:
                sampled.append(text.verify())
        logprobs = _certain_logprobs(sampled) if self._with_logprobs else None
        return ModelRunnerOutput(list(step.num_scheduled_tokens), sampled_token_ids=sampled, logprobs=logprobs)


def _certain_logprobs(sampled: list[list[int]]) -> LogprobsLists:
    """The model gives its token a probability of 1. Paceline's start-up probe asks for logprobs."""
    ids = np.array([token for tokens in sampled for token in tokens], np.int32)[:, None]
    starts = list(accumulate(map(len, sampled), initial=0))
    return LogprobsLists(ids, np.zeros(ids.shape, np.float32), np.ones(len(ids), np.int32), starts)
