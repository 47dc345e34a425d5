"""Finds the requests of a step whose logits are not finite, without synchronising with the host.

vLLM can count the NaNs of each row of raw logits, and copy the counts to the host with the step's tokens. That misses
infinities, and after drafts it reports a row under another request's id. So only its copy is used.
"""

from typing import Any

import numpy as np
from torch import Tensor
from vllm.v1.outputs import AsyncModelRunnerOutput, ModelRunnerOutput
from vllm.v1.worker.gpu.input_batch import InputBatch
from vllm.v1.worker.gpu.sample import sampler
from vllm.v1.worker.gpu.spec_decode import rejection_sampler


def flag_rows(logits: Tensor) -> Tensor:
    """Return int32 [R], with 1 where a row has NaN, +inf or only -inf."""
    return logits.amax(1).isfinite().logical_not().int()


def check_logits(runner: Any) -> None:
    """Make vLLM's model runner flag every step's rows, including those that bypass the logits processors."""
    sampler.get_num_nans = rejection_sampler.get_num_nans = flag_rows
    runner.sampler.compute_nans = True


class CheckedOutput(AsyncModelRunnerOutput):
    """Its output's ``num_nans_in_logits`` has only the requests with flagged rows, and their number."""

    def __init__(self, output: Any, batch: InputBatch) -> None:
        self._output = output
        self._first_rows = batch.cu_num_logits_np[:-1].copy()

    def get_output(self) -> ModelRunnerOutput:
        output = self._output.get_output()
        counts = self._output.num_nans
        output.num_nans_in_logits = None
        if counts.any():
            if len(counts) > len(output.req_ids):  # batch-sharded sampling has already added each request's rows
                counts = np.add.reduceat(counts, self._first_rows)
            output.num_nans_in_logits = {output.req_ids[index]: int(counts[index]) for index in counts.nonzero()[0]}
        return output

    def get_kv_connector_output(self) -> Any:
        return self._output.get_kv_connector_output()
