"""vLLM's worker, with Paceline's drafts and token masks added to each step. One runs on every tensor-parallel rank."""

from __future__ import annotations

from functools import cache, cached_property
from struct import Struct
from typing import Any

import torch
from torch import Tensor
from vllm.platforms import current_platform
from vllm.v1.core.sched.output import SchedulerOutput

if current_platform.is_cpu():
    from vllm.v1.worker.cpu_worker import CPUWorker as PlatformWorker
else:
    from vllm.v1.worker.gpu_worker import Worker as PlatformWorker

from vllm.utils.torch_utils import PIN_MEMORY

from paceline.vllm_adapter.logits_processor import AgreementProcessor
from paceline.vllm_adapter.registration import register
from paceline.vllm_adapter.step_inputs import StepMasks

register()  # VLLM_PLUGINS may have excluded the entry point


class VerifierWorker(PlatformWorker):
    def execute_model(self, scheduler_output: SchedulerOutput) -> Any:
        self.inject_drafts(scheduler_output.scheduled_spec_decode_tokens)
        return super().execute_model(scheduler_output)

    def sample_tokens(self, grammar_output: Any) -> Any:
        state = self.model_runner.execute_model_state
        ours = isinstance(grammar_output, StepMasks)  # vLLM's warm-up passes its own
        if state is not None:
            self.processor.begin_step(state.input_batch, grammar_output.by_request if ours else {})
        return super().sample_tokens(None if ours else grammar_output)

    def read_features(self) -> dict[str, bytes]:
        """Return the context features of all rows of the last step, by projector. Only the first rank has any."""
        features = self.model_runner.speculator.features.items()
        return {name: rows.cpu().view(torch.uint8).numpy().tobytes() for name, rows in features}

    @cached_property
    def processor(self) -> AgreementProcessor:
        processors = self.model_runner.sampler.logits_processors
        return next(processor for processor in processors if isinstance(processor, AgreementProcessor))

    @torch.inference_mode()
    def inject_drafts(self, drafts_by_request: dict[str, list[int]]) -> None:
        """The model runner reads only the number of drafts from the scheduler, and their values from this buffer."""
        if not drafts_by_request:
            return
        states = self.model_runner.req_states
        staging, staging_bytes = self._staging
        row_bytes = staging.shape[1] * staging.element_size()
        for request_id, drafts in drafts_by_request.items():
            slot = states.req_id_to_index.get(request_id)
            if slot is not None:  # vLLM may pad a new request's first step with placeholders, which it rejects itself
                _int64s(len(drafts)).pack_into(staging_bytes, slot * row_bytes, *drafts)
        states.draft_tokens.copy_(staging, non_blocking=True)

    @cached_property
    def _staging(self) -> tuple[Tensor, memoryview]:
        """A host copy of the drafts, and its bytes. It can be reused because steps do not overlap."""
        drafts = self.model_runner.req_states.draft_tokens
        staging = torch.zeros(drafts.shape, dtype=torch.int64, device="cpu", pin_memory=PIN_MEMORY)
        return staging, staging.numpy().data.cast("B")


@cache
def _int64s(count: int) -> Struct:
    return Struct(f"{count}q")
