"""A speculator that drafts nothing. It enables vLLM's verification path, and ``worker`` injects the drafts."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from vllm.config import VllmConfig
from vllm.v1.worker.gpu.input_batch import InputBatch
from vllm.v1.worker.gpu.spec_decode.speculator import BaseSpeculator
from vllm.v1.worker.gpu.spec_decode.speculator_config import SpeculatorConfig


class VerifierSpeculatorConfig(SpeculatorConfig):
    speculator_class = f"{__name__}.VerifierSpeculator"


class VerifierSpeculator(BaseSpeculator):
    def __init__(self, vllm_config: VllmConfig, device: torch.device) -> None:
        shape = (vllm_config.scheduler_config.max_num_seqs, vllm_config.num_speculative_tokens)
        self._placeholders = torch.zeros(shape, dtype=torch.int64, device=device)

    def init_cudagraph_manager(self, cudagraph_mode: object) -> None:
        pass

    def capture(self) -> None:
        pass

    def propose(self, input_batch: InputBatch, *args: Any, **kwargs: Any) -> Tensor:
        return self._placeholders[: input_batch.num_reqs]
