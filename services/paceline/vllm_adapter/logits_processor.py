"""Makes vLLM's greedy verification follow agreement mode.

vLLM's own seeded text depends on the drafts, because it verifies them by rejection sampling. Every request is therefore
greedy to vLLM, and this processor raises the logit of Paceline's own sample above all others.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor
from vllm.config import VllmConfig
from vllm.sampling_params import SamplingParams
from vllm.v1.worker.gpu.input_batch import InputBatch
from vllm.v1.worker.gpu.sample.logits_processor.interface import LogitsContext, LogitsProcessor, LogitsProcRequestState

from paceline.sampling.sampler import Row, sample
from paceline.types import params
from paceline.vllm_adapter.step_inputs import OPTIONS_KEY, RowMask, SamplerOptions


class AgreementProcessor(LogitsProcessor):
    def __init__(self, vllm_config: VllmConfig, req_states: LogitsProcRequestState) -> None:
        self._states = req_states
        self._options: dict[int, SamplerOptions | None] = {}
        self._masks: dict[int, Sequence[RowMask]] = {}

    def add_request(self, req_idx: int, sampling_params: SamplingParams) -> bool:
        self._options[req_idx] = (sampling_params.extra_args or {}).get(OPTIONS_KEY)
        return self._options[req_idx] is not None

    def begin_step(self, batch: InputBatch, masks: Mapping[str, Sequence[RowMask]]) -> None:
        self._masks = {
            slot: masks.get(name, ()) for name, slot in zip(batch.req_ids, batch.idx_mapping_np.tolist(), strict=True)
        }

    def apply(self, logits: Tensor, ctx: LogitsContext) -> Tensor:
        rows = zip(ctx.expanded_idx_mapping.tolist(), ctx.pos.tolist(), ctx.expanded_local_pos.tolist(), strict=True)
        for row, (slot, pos, offset) in enumerate(rows):
            options = self._options.get(slot)
            position = pos + 1 - int(self._states.prompt_len.np[slot])
            if options is None or position < 0:
                continue
            for mask in self._masks.get(slot, ())[offset : offset + 1]:
                logits[row, list(mask.forbidden)] = -math.inf
                if mask.allowed_bits is not None:
                    allowed = np.unpackbits(mask.allowed_bits, count=logits.shape[1], bitorder="little")
                    logits[row, torch.from_numpy(allowed == 0)] = -math.inf
            token = 0
            if logits[row].amax() > -math.inf:
                values = params.SamplingParams(*options[:5])
                token = int(sample(logits[row : row + 1], [Row(values, position, options.choice)])[0])
            logits[row, token] = 1e30
        return logits
