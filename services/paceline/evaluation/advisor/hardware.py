"""The hardware that a prediction is for, and the source of its step times."""

import statistics
from collections.abc import Sequence
from dataclasses import replace
from typing import Protocol

from paceline.common.runtime.machine.cores import usable_cores
from paceline.common.types.errors import Described, InvalidRequest
from paceline.engine.hardware import processor
from paceline.engine.kv_cache.host_memory import available_bytes
from paceline.engine.loader import names
from paceline.evaluation.advisor.advice import CHECKPOINT_METHODS, CostSource, DrafterOption, Target
from paceline.evaluation.advisor.candidates import ModelFiles
from paceline.evaluation.advisor.gpu_costs import GpuReport, estimate_step_times
from paceline.evaluation.advisor.recording import MAX_DRAFT_TOKENS, Exchange
from paceline.evaluation.advisor.step_times import SHARED_CORES, SPARE_CORES, Overheads, StepTimes, gpu_step_times
from paceline.evaluation.advisor.workload import traffic_weights
from paceline.local.checkpoint import Checkpoint
from paceline.local.gpu.cards import Card
from paceline.local.gpu.step_time import GpuModel


class Hardware(Protocol):
    costs: CostSource
    memory_bytes: int | None
    overheads: Overheads = SPARE_CORES
    target_on_gpu: GpuModel | None = None  # if the steps of any drafter can be estimated beside it

    def check(self, candidate: DrafterOption) -> None:
        """Raise InvalidRequest if the candidate's step times cannot be known."""
        return

    def target_times(self, exchanges: Sequence[Exchange]) -> StepTimes | None:
        """Return None if they have to be measured."""
        return None

    def draft_times(self, candidate: DrafterOption, exchanges: Sequence[Exchange]) -> StepTimes | None:
        return None


class LocalCpu(Hardware):
    def __init__(self, threads: int | None) -> None:
        num_cpus = usable_cores()
        machine = f"{processor().name}, {threads or num_cpus} threads"
        self.overheads = SPARE_CORES if threads and threads < num_cpus else SHARED_CORES
        self.costs = CostSource(f"measured on this machine ({machine})")
        self.memory_bytes = available_bytes()


class ReportedGpu(Hardware):
    def __init__(self, report: GpuReport, target: Target, files: ModelFiles) -> None:
        if not _is_same_model(report.model, target.model):
            hint = "run make gpu GPU_ARGS='--model MODEL --draft-model DRAFT_MODEL'"
            raise InvalidRequest("--gpu-report", expected=f"a run of {target.model}", got=report.model, hint=hint)
        self.costs = CostSource(f"from a `make gpu` report ({report.device}), with short contexts")
        self.memory_bytes = None
        self._report = report
        self._files = files

    def check(self, candidate: DrafterOption) -> None:
        is_reported = candidate.method == "model" and _is_same_model(self._report.draft_model, candidate.model)
        if candidate.method != "ngram" and not is_reported:
            expected = f"{self._report.draft_model}, the only drafter that the GPU report times"
            raise InvalidRequest("drafter", expected=expected, got=candidate.name)

    def target_times(self, exchanges: Sequence[Exchange]) -> StepTimes:
        return self._report.target_times

    def draft_times(self, candidate: DrafterOption, exchanges: Sequence[Exchange]) -> StepTimes:
        sizes = self._files.draft_footprint(candidate, on_gpu=True), self._files.target_footprint("")
        return self._report.draft_times(sizes[0].weights / max(1, sizes[1].weights))


class EstimatedGpu(Hardware):
    def __init__(self, card: Card, files: ModelFiles, ranks: int) -> None:
        size = files.target_footprint("")
        cards = f"{ranks} × {card.name}" if ranks > 1 else f"one {card.name}"
        self.memory_bytes = ranks * card.memory_bytes
        if not 0 < size.weights < self.memory_bytes:
            expected = f"a model whose 16-bit weights fit {cards}"
            hint = "raise --tensor-parallel-size, or for a quantised model, use --gpu-report"
            raise InvalidRequest("--gpu", expected=expected, got=Described(f"{size.weights:,} bytes"), hint=hint)
        if files.target is not None and not Checkpoint.read(files.target).divides_among(ranks):
            expected = "a divisor of the model's number of attention heads"
            raise InvalidRequest("--tensor-parallel-size", expected=expected, got=ranks)
        self.costs = CostSource(f"estimated for {cards}; not measured", is_estimate=True)
        self.target_on_gpu = self._target = GpuModel(size, card, ranks)
        self._card = card
        self._files = files

    def target_times(self, exchanges: Sequence[Exchange]) -> StepTimes:
        return gpu_step_times(self._target, _mean_context(exchanges))

    def draft_times(self, candidate: DrafterOption, exchanges: Sequence[Exchange]) -> StepTimes:
        size = self._files.draft_footprint(candidate, on_gpu=True)
        if candidate.method not in CHECKPOINT_METHODS:
            return estimate_step_times(self._card, size, _mean_context(exchanges), eager=not runs_on_vllm(candidate))
        if candidate.method != "eagle3":
            return estimate_step_times(self._card, size, _mean_context(exchanges), rows_per_session=MAX_DRAFT_TOKENS)
        step = estimate_step_times(self._card, size, _mean_context(exchanges))  # EAGLE-3 takes one for each token
        points = tuple((rows, MAX_DRAFT_TOKENS * seconds) for rows, seconds in step.points)
        return replace(step, points=points, prefill_weight=1 / MAX_DRAFT_TOKENS)


def runs_on_vllm(candidate: DrafterOption) -> bool:
    """Other draft models get no CUDA graphs."""
    return candidate.method == "model" and names.parse(candidate.model).layers is None


def _mean_context(exchanges: Sequence[Exchange]) -> float:
    lengths = [len(exchange.prompt) + len(exchange.output) / 2 for exchange in exchanges]
    return statistics.fmean(lengths, traffic_weights(exchanges))


def _is_same_model(one: str, other: str) -> bool:
    """Compare without the owner or the parent folder, since a report usually comes from another machine."""
    return len({names.parse(name).model_id.rpartition("/")[2] for name in (one, other)}) == 1
