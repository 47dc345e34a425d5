"""Makes vLLM's greedy verification follow agreement mode.

vLLM's own seeded text depends on the drafts, because it verifies them by rejection sampling. Every request is therefore
greedy to vLLM, and this processor raises the logit of Paceline's own sample above all others. It never synchronises
with the host, so its kernels are queued while the forward pass is still running.
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from vllm.config import VllmConfig
from vllm.distributed import get_tp_group
from vllm.platforms import current_platform
from vllm.sampling_params import SamplingParams
from vllm.utils.torch_utils import async_tensor_h2d
from vllm.v1.worker.gpu.input_batch import InputBatch
from vllm.v1.worker.gpu.sample.logits_processor.interface import LogitsContext, LogitsProcessor, LogitsProcRequestState

from paceline.common.types.params import SuppressedTokens
from paceline.engine.sampling.device_sampler import NUM_COLUMNS, DeviceSampler
from paceline.vllm_adapter.step_inputs import OPTIONS_KEY, SUPPRESSED_KEY, RowMask, SamplerOptions

# Top-p alone sorts the whole vocabulary, which takes the most memory.
_WARM_UP_OPTIONS = SamplerOptions(temperature=1.0, top_k=0, top_p=0.5, min_p=0.0, seed=0, choice=0)


class AgreementProcessor(LogitsProcessor):
    """Applies token masks, and samples for the requests that are not greedy. Its state is indexed by request slot."""

    _batch: InputBatch

    def __init__(self, vllm_config: VllmConfig, req_states: LogitsProcRequestState) -> None:
        num_slots = req_states.max_num_reqs
        upload = partial(async_tensor_h2d, device=req_states.device)
        backend = current_platform.simple_compile_backend
        self._sampler = DeviceSampler(req_states.vocab_size, upload, compile_backend=backend)
        self._prompt_len = req_states.prompt_len
        self._max_rows = num_slots * (vllm_config.num_speculative_tokens + 1)
        self._on_all_ranks = _on_all_ranks if vllm_config.parallel_config.tensor_parallel_size > 1 else None
        self._warmed_up = False
        self._top_logit = upload(np.array([np.finfo(np.float32).max]))
        self._is_sampled = np.zeros(num_slots, dtype=bool)
        self._is_warm_up = np.zeros(num_slots, dtype=bool)
        self._options = np.zeros((num_slots, NUM_COLUMNS))
        self._num_rows = np.zeros(num_slots, dtype=np.int64)
        self._masks: Mapping[str, Sequence[RowMask]] = {}
        listed = vllm_config.additional_config.get(SUPPRESSED_KEY, ())
        self._suppressed = SuppressedTokens(*listed).within(req_states.vocab_size)
        self._upload = upload
        if self._suppressed:
            self._never = upload(np.array(self._suppressed.always, dtype=np.int64))
            self._never_first = upload(np.array(self._suppressed.at_start, dtype=np.int64))

    def add_request(self, req_idx: int, sampling_params: SamplingParams) -> bool:
        options: SamplerOptions | None = (sampling_params.extra_args or {}).get(OPTIONS_KEY)
        self._is_sampled[req_idx] = False
        # Only vLLM's own warm-up requests are not greedy. It sizes the KV cache from the peak memory of their steps,
        # so those must include our sampler.
        self._is_warm_up[req_idx] = options is None and sampling_params.temperature > 0
        if self._is_warm_up[req_idx]:
            options = _WARM_UP_OPTIONS
        if options is None:
            return bool(self._suppressed)
        if options.temperature > 0:
            if not self._warmed_up:  # every rank adds every request, so they all reach the collective
                self._sampler.warm_up(self._max_rows, self._on_all_ranks)
                self._warmed_up = True
            self._is_sampled[req_idx] = True
            prompt_len = int(self._prompt_len.np[req_idx])
            self._options[req_idx] = self._sampler.encode(**options._asdict(), prompt_len=prompt_len)
        return True

    def begin_step(self, batch: InputBatch, masks: Mapping[str, Sequence[RowMask]]) -> None:
        self._batch = batch
        self._masks = masks

    def apply(self, logits: Tensor, ctx: LogitsContext) -> Tensor:
        """``ctx`` may cover only some of the batch's requests, or a dummy batch that had no ``begin_step``."""
        slots = ctx.idx_mapping_np
        self._suppress(logits, ctx)
        if not self._masks and not self._is_sampled[slots].any():
            return logits
        num_rows = self._count_rows(slots, logits.shape[0])
        if self._masks:
            self._apply_masks(logits, slots, num_rows)
        row_slots = slots.repeat(num_rows)
        (rows,) = self._is_sampled[row_slots].nonzero()
        passes = self._sampler.sample(logits, ctx.pos, rows, self._options.take(row_slots[rows], axis=0))
        if not self._is_warm_up[slots].any():  # vLLM would divide the top logit by their temperature, and overflow
            for samples in passes:
                logits.index_put_(samples, self._top_logit)
        return logits

    def _suppress(self, logits: Tensor, ctx: LogitsContext) -> None:
        """Unlike a request's masks, these need no tokens from the host, so the next step can still start early."""
        if self._suppressed.always:
            logits.index_fill_(1, self._never, -math.inf)
        if self._suppressed.at_start:
            slots = ctx.idx_mapping_np
            prompt_lens = self._prompt_len.np[slots].repeat(self._count_rows(slots, logits.shape[0]))
            is_first = ctx.pos + 1 == self._upload(prompt_lens)
            masked = logits.index_select(1, self._never_first).masked_fill_(is_first[:, None], -math.inf)
            logits.index_copy_(1, self._never_first, masked)

    def _count_rows(self, slots: NDArray[np.int32], total: int) -> NDArray[np.int64]:
        if total == len(slots):  # true of every dummy batch
            return np.ones(total, dtype=np.int64)
        ends = self._batch.cu_num_logits_np
        self._num_rows[self._batch.idx_mapping_np] = ends[1:] - ends[:-1]
        return self._num_rows[slots]

    def _apply_masks(self, logits: Tensor, slots: NDArray[np.int32], num_rows: NDArray[np.int64]) -> None:
        masks_by_slot = dict(
            zip(self._batch.idx_mapping_np.tolist(), map(self._masks.get, self._batch.req_ids), strict=True)
        )
        forbidden_rows: list[int] = []
        forbidden_tokens: list[int] = []
        grammar_rows = []
        grammar_bits = []
        end = 0
        for slot, count in zip(slots.tolist(), num_rows.tolist(), strict=True):
            start, end = end, end + count
            for row, (forbidden, bits) in zip(range(start, end), masks_by_slot.get(slot) or (), strict=False):
                if forbidden:
                    forbidden_rows += [row] * len(forbidden)
                    forbidden_tokens += forbidden
                if bits is not None:
                    grammar_rows.append(row)
                    grammar_bits.append(bits)
        if forbidden_rows:
            self._sampler.forbid(logits, forbidden_rows, forbidden_tokens)
        self._sampler.allow_only(logits, grammar_rows, grammar_bits)


def _on_all_ranks(condition: bool) -> bool:
    votes = torch.tensor([int(condition)], device="cpu")
    torch.distributed.all_reduce(votes, torch.distributed.ReduceOp.MIN, group=get_tp_group().cpu_group)
    return bool(votes)
