"""vLLM's own offloading to host memory, on the timed device. All of it is real except the transfers.

They are charged like Paceline's for the link and for one launch. They need no rearranging, and the two directions
have a stream each.
"""

import time
from typing import Any

from vllm.v1.core.sched.output import SchedulerOutput
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu.spec import CPUOffloadingSpec

from bench.vllm_engine.agents.executor import ReplayExecutor
from bench.vllm_engine.timed_device import StepQueue
from bench.vllm_engine.timed_executor import COPY_BYTES_PER_S, COPY_LAUNCH_S, PendingOutput, compute_for, sleep_until

_STEPS = StepQueue()  # of this process's device; vLLM creates the spec, so the executor cannot pass it on


class _TimedTransfers(OffloadingWorker):  # type: ignore[misc]
    def __init__(self) -> None:
        self._loads, self._stores = StepQueue(), StepQueue()
        self._ends_s: dict[int, float] = {}  # by job

    def submit_store(self, job_id: int, device_ptrs: Any, dst_spec: object) -> bool:
        return self._submit(self._stores, job_id, device_ptrs)

    def submit_load(self, job_id: int, src_spec: object, device_ptrs: Any, expedited: bool = False) -> bool:
        return self._submit(StepQueue() if expedited else self._loads, job_id, device_ptrs)

    def get_finished(self) -> list[TransferResult]:
        finished = [job_id for job_id, end_s in self._ends_s.items() if end_s <= time.monotonic()]
        for job_id in finished:
            del self._ends_s[job_id]
        return [TransferResult(job_id, success=True) for job_id in finished]

    def wait(self, job_ids: set[int]) -> None:
        sleep_until(max(self._ends_s.get(job_id, 0.0) for job_id in job_ids))

    def make_compute_wait(self, job_ids: set[int]) -> None:
        _STEPS.submit(max(self._ends_s.get(job_id, 0.0) for job_id in job_ids), 0.0)

    def _submit(self, stream: StepQueue, job_id: int, device_ptrs: Any) -> bool:
        compute_for(COPY_LAUNCH_S)
        launched_s = _STEPS.submit(time.monotonic(), 0.0)  # both of its streams wait for the steps before them
        self._ends_s[job_id] = stream.submit(launched_s, int(device_ptrs.sizes.sum()) / COPY_BYTES_PER_S)
        return True


class TimedOffloadingSpec(CPUOffloadingSpec):  # type: ignore[misc]
    def get_worker(self, kv_caches: object) -> OffloadingWorker:
        return _TimedTransfers()


class _OutputWithTransfers(PendingOutput):
    """Like vLLM's own output, it also reports the transfers that ended while its step ran."""

    def __init__(self, sampled: PendingOutput, connector_output: Any, add_transfers: Any) -> None:
        assert sampled.output is not None
        super().__init__(sampled.output, sampled.ready_at_s)
        sampled.output.kv_connector_output = connector_output
        self._add_transfers = add_transfers

    def result(self, timeout: float | None = None) -> Any:
        output = super().result(timeout)
        self._add_transfers(output)
        return output


class OffloadingExecutor(ReplayExecutor):
    """Calls the model runner's connector where a real step does."""

    def initialize_from_config(self, kv_cache_configs: list[Any]) -> None:
        super().initialize_from_config(kv_cache_configs)
        self._queue = _STEPS
        self._connector = self.driver_worker.model_runner.kv_connector

    def execute_model(self, step: SchedulerOutput, non_block: bool = False) -> Any:
        if not step.num_scheduled_tokens:
            super().execute_model(step)
            output = self._connector.no_forward(step)
            return PendingOutput(output) if non_block else output
        self._connector.pre_forward(step)
        self._finished_requests = step.finished_req_ids
        return super().execute_model(step, non_block)

    def sample_tokens(self, grammar_output: object, non_block: bool = False) -> Any:
        self._connector.finish_forward()
        add_transfers = self._connector.transfer_results_taker()
        connector_output = self._connector.post_forward(self._finished_requests)
        output = _OutputWithTransfers(super().sample_tokens(grammar_output, True), connector_output, add_transfers)
        return output if non_block else output.result()
