"""vLLM's worker, with Paceline's drafts and token masks added to each step. One runs on every tensor-parallel rank."""

from collections.abc import Sequence
from dataclasses import fields
from functools import cached_property
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import Tensor
from vllm.platforms import current_platform
from vllm.v1.core.sched.output import SchedulerOutput

if current_platform.is_cpu():
    from vllm.v1.worker.cpu_worker import CPUWorker as PlatformWorker
else:
    from vllm.v1.worker.gpu_worker import Worker as PlatformWorker

from vllm.utils.torch_utils import async_tensor_h2d
from vllm.v1.outputs import AsyncModelRunnerOutput

from paceline.vllm_adapter.head_length import block_speculator, capture_only_own_lengths
from paceline.vllm_adapter.logits_processor import AgreementProcessor
from paceline.vllm_adapter.non_finite import CheckedOutput, check_logits
from paceline.vllm_adapter.page_copies import CopierState, PageCopier, PageLayout, Transfer
from paceline.vllm_adapter.registration import register
from paceline.vllm_adapter.requests import OutputWithFeatures
from paceline.vllm_adapter.speculator import VerifierSpeculator
from paceline.vllm_adapter.step_inputs import NO_DRAFT, StepDrafts, StepMasks
from paceline.vllm_adapter.tree_search import make_table, write_drafts
from paceline.vllm_adapter.widths import captured_widths

register()  # VLLM_PLUGINS may have excluded the entry point


class VerifierWorker(PlatformWorker):
    def load_model(self, **options: Any) -> None:
        runner = self.model_runner
        if runner.speculative_config.speculator_config.parallel_drafting:
            runner.speculator = block_speculator(runner)
        elif hasattr(runner.speculator, "decode_cudagraph_manager"):
            capture_only_own_lengths(runner.speculator)
        super().load_model(**options)
        check_logits(runner)

    def execute_model(self, scheduler_output: SchedulerOutput) -> Any:
        drafts = scheduler_output.scheduled_spec_decode_tokens
        if drafts and isinstance(drafts, StepDrafts):  # vLLM's warm-up passes its own
            self.inject_drafts(drafts)
            if drafts.to_report:
                self._copy_drafts(drafts.to_report)
        return super().execute_model(scheduler_output)

    def reported_drafts(self) -> list[list[int]]:
        """Return those that the last step asked for. This waits for the step before it, but not for its own pass."""
        self._drafts_copied.synchronize()
        rows: list[list[int]] = self._reported_drafts.tolist()
        return rows

    def _copy_drafts(self, names: Sequence[str]) -> None:
        states = self.model_runner.req_states
        slots = async_tensor_h2d(np.array([states.req_id_to_index[name] for name in names]), device=states.device)
        self._reported_drafts = states.draft_tokens[slots].to("cpu", non_blocking=True)
        self._drafts_copied = torch.Event()
        self._drafts_copied.record()

    def sample_tokens(self, grammar_output: Any) -> Any:
        state = self.model_runner.execute_model_state
        ours = isinstance(grammar_output, StepMasks)  # vLLM's warm-up passes its own
        if state is not None:
            self.processor.begin_step(state.input_batch, grammar_output.by_request if ours else {})
        output = super().sample_tokens(None if ours else grammar_output)
        if not ours or output is None:
            return output
        output = CheckedOutput(output, state.input_batch)
        speculator = self.model_runner.speculator
        if isinstance(speculator, VerifierSpeculator) and speculator.features:
            return _AsyncOutputWithFeatures(output, speculator.features)
        return output

    @torch.inference_mode()
    def zero_pages(self, page_ids: list[int]) -> None:
        runner = self.model_runner
        if runner.kv_block_zeroer is None:  # vLLM itself needs it only for hybrid models
            runner._init_kv_zero_meta()  # noqa: SLF001
        runner.kv_block_zeroer.zero_block_ids(page_ids)

    def graph_widths(self) -> dict[int, int]:
        """Only workers know this: they lower the graph mode if the attention backend does not support it."""
        return captured_widths(self.model_runner.cudagraph_manager)

    def mla_decodes_any_width(self) -> bool:
        """Other MLA backends may verify drafts as a prefill, whose context length they take from the host."""
        groups = chain.from_iterable(self.model_runner.attn_groups)
        builders = (builder for group in groups for builder in group.metadata_builders)
        kinds = {builder.query_len_support.name for builder in builders if hasattr(builder, "query_len_support")}
        return kinds == {"VARLEN"}

    def describe_pages(self, group_ids: list[int]) -> list[PageLayout]:
        self.copier = PageCopier(self.model_runner, self.rank, group_ids)
        return self.copier.layouts

    def connect_copier(self, arena_path: str, pipe_paths: list[str], max_block_bytes: int) -> CopierState:
        try:
            return CopierState(is_pinned=self.copier.connect(arena_path, pipe_paths[self.rank], max_block_bytes))
        except (OSError, torch.OutOfMemoryError) as error:
            return CopierState(problem=f"rank {self.rank} cannot copy KV pages to host memory: {error}")

    def copy_pages(self, transfers: list[Transfer]) -> None:
        self.copier.start(transfers)

    @cached_property
    def processor(self) -> AgreementProcessor:
        processors = self.model_runner.sampler.logits_processors
        return next(processor for processor in processors if isinstance(processor, AgreementProcessor))

    @torch.inference_mode()
    def inject_drafts(self, drafts: StepDrafts) -> None:
        """Write each request's drafts to the model runner's buffer, aligned with the text that only the device knows.

        The table is uploaded from a new buffer, because the previous step's copy may still be pending.
        """
        states = self.model_runner.req_states
        names = drafts.to_inject()
        if not names:
            return
        slots = [states.req_id_to_index[name] for name in names]
        placed = [drafts.placed.get(name, NO_DRAFT) for name in names]
        table = async_tensor_h2d(make_table(slots, placed), device=states.device)
        texts, text_lens = states.all_token_ids.gpu, states.total_len.gpu
        write_drafts(table, texts, text_lens, states.draft_tokens, states.vocab_size, longest_text=drafts.longest_text)


class _AsyncOutputWithFeatures(AsyncModelRunnerOutput):
    """Copies a step's context features to pinned memory without blocking, and returns them with its tokens."""

    def __init__(self, output: AsyncModelRunnerOutput, features: dict[str, Tensor]) -> None:
        self._output = output
        self._features = {name: rows.view(torch.uint8).to("cpu", non_blocking=True) for name, rows in features.items()}
        self._copied = torch.Event()
        self._copied.record()

    def get_output(self) -> OutputWithFeatures:
        output = self._output.get_output()
        self._copied.synchronize()
        values = {field.name: getattr(output, field.name) for field in fields(output)}
        return OutputWithFeatures(**values, features={name: rows.numpy() for name, rows in self._features.items()})

    def get_kv_connector_output(self) -> Any:
        return self._output.get_kv_connector_output()
