"""A draft model's engine: vLLM's kernels and CUDA graphs, with Paceline's page table and sampler."""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace

import torch
from torch import Tensor
from vllm.platforms import current_platform
from vllm.v1.engine.core import EngineCore

from paceline.drafters.model_drafts import MAX_CATCH_UP_TOKENS
from paceline.engine import timing
from paceline.engine.draft_loop import DeviceDraftLoop, DeviceDraftStepper, LoopSampler
from paceline.engine.interface import DraftLoop, DraftStepper, EngineInfo, StepPlan, StepResult
from paceline.engine.kv_cache.pages import BlockTable, KvRequest, context_exceeded
from paceline.engine.kv_cache.prefix import make_salt
from paceline.engine.resources import resources_of
from paceline.engine.step_output import draw
from paceline.vllm_adapter.draft import coexistence
from paceline.vllm_adapter.draft.runner import SpanRunner, TokenSpan

_TIMED_ROWS = (1, 4, 16, 64, 256)
_PROBE_TOKENS = 8  # within one page
_MAX_PROBE_ERROR = 0.2  # relative to the spread of the logits; far above 16-bit rounding


class VllmDraftEngine:
    """Implements ``ForkingEngine`` and ``DraftEngine``, without hidden states or prompt logprobs."""

    def __init__(self, core: EngineCore, info: EngineInfo) -> None:
        self.core = core
        self._workspace = coexistence.current_workspace()
        self._runner = SpanRunner(core)
        cache = core.vllm_config.cache_config
        # Page 0 is padding to vLLM too. The last page is for checks and timings.
        self._scratch: list[int] = [cache.num_gpu_blocks - 1]
        self._table = BlockTable((cache.num_gpu_blocks - 2) * cache.block_size, cache.block_size)
        self.info = replace(info, kv_tokens=self._table.tokens, resources=resources_of(self._runner.device))
        with torch.inference_mode():  # as in a round, which would otherwise compile it again
            self._sampler = LoopSampler(info.vocab_size, self._runner.device, current_platform.simple_compile_backend)
        self._cost_curve: timing.Curve = ()

    @property
    def num_used_kv_tokens(self) -> int:
        return self._table.held_tokens

    def reserve(self, session_id: str, max_len: int) -> bool:
        self._require_within_context(max_len)
        return self._table.reserve(session_id, max_len) is not None

    def admit(self, request: KvRequest) -> int | None:
        self._require_within_context(request.max_len)
        salt = make_salt(self.info.numerics_class, request.cache_scope, page=self._table.page_size)
        allocation = self._table.admit(request, salt)
        return None if allocation is None else allocation.reused

    def fork(self, parent_id: str, fork_id: str, length: int, max_len: int) -> bool:
        if max_len > self.info.context_length or not (pages := self._table.fork(parent_id, fork_id, length, max_len)):
            return False
        num_shared, num_copied_tokens = divmod(length, self._table.page_size)
        if num_copied_tokens:
            self._runner.copy_page(self._table.session_pages(parent_id).pages[num_shared], pages[0])
        return True

    def publish(self, session_id: str, tokens: Sequence[int], length: int) -> None:
        self._table.publish(session_id, tokens, length)

    def free(self, session_id: str, *, keep: bool = True, finished: bool = True) -> None:
        del finished  # finished and preempted sessions are freed alike
        self._table.free(session_id, keep=keep)

    def step(self, plan: StepPlan) -> StepResult:
        assert not any(piece.hidden or piece.scored for piece in plan.slices), plan
        started = time.perf_counter()
        result = draw(plan, self._forward(plan))
        self._runner.wait()  # a prefill samples nothing, and would seem to take no time
        return replace(result, duration_s=time.perf_counter() - started)

    def draft_loop(self) -> DraftLoop:
        return DeviceDraftLoop(self._forward, self._sampler)

    def draft_stepper(self, max_rows: int) -> DraftStepper:
        del max_rows  # it has no buffers of its own
        return DeviceDraftStepper(self._forward, self._sampler)

    def unload(self) -> None:
        """Free its memory, and leave the process's other engines running."""
        self._runner.wait()
        coexistence.unload(self.core)

    def check(self) -> None:
        """Raise unless decodes on a shared page give the logits of a prefill, which vLLM does not promise."""
        tokens = [row * self.info.vocab_size // (2 * _PROBE_TOKENS) + 1 for row in range(_PROBE_TOKENS)]
        whole = TokenSpan(("", 0), self._scratch, 0, tokens, _PROBE_TOKENS - 1)
        expected = self._runner.run([whole]).float()
        self._runner.run([whole._replace(tokens=tokens[:1] * _PROBE_TOKENS)])  # as rejected drafts would
        decoded = self._runner.run(whole.as_decodes()[1:]).float()
        error = float(((decoded - expected).std(1) / expected.std(1)).median())
        if not error <= _MAX_PROBE_ERROR:
            raise FloatingPointError(f"the logits after a rollback differ from a prefill's by {error:.0%}")

    def cost_curve(self) -> timing.Curve:
        """The first call measures it."""
        if not self._cost_curve:
            self._cost_curve = timing.measure(self._synthetic_step, _TIMED_ROWS, time.perf_counter)
        return self._cost_curve

    def _synthetic_step(self, num_rows: int) -> Callable[[], object]:
        spans = [TokenSpan(("", row), self._scratch, 1, (0,), 1) for row in range(num_rows)]
        return lambda: self._runner.run(spans).argmax(1).tolist()

    def _forward(self, plan: StepPlan, tokens: Tensor | None = None) -> Tensor:
        table = self._table
        table.begin(plan)
        spans = [
            TokenSpan(
                (one.session_id, 0), table.session_pages(one.session_id).pages, one.start, one.tokens, one.samples
            )
            for one in plan.slices
        ]
        # A round starts with two rows after a fully accepted draft, and with more after rounds without drafts. As
        # decodes they keep the full graph, but each reads its whole context, which does not pay for many.
        max_decodes = min(self._runner.max_spans, 2 * len(spans) + MAX_CATCH_UP_TOKENS)
        if len(spans) < plan.rows <= max_decodes and all(span.start for span in spans):
            spans = [decode for span in spans for decode in span.as_decodes()]
        logits = self._runner.run(spans, tokens)
        table.commit(plan)
        return logits

    def _require_within_context(self, max_len: int) -> None:
        if max_len > self.info.context_length:
            raise context_exceeded(max_len, self.info.context_length)
