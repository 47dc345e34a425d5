"""One run of the advisor: from checked inputs to its advice."""

import asyncio
import gc
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from paceline.cache.targets.layout import SampleShape
from paceline.cache.targets.plan import DEEPSPEC_LAYERS, DatasetPlan
from paceline.common.runtime.machine.cores import usable_cores
from paceline.common.terminal.sizes import format_bytes
from paceline.common.types.errors import PacelineError
from paceline.evaluation.advisor.advice import (
    CHECKPOINT_METHODS,
    Advice,
    CandidatePrediction,
    Capacity,
    DrafterOption,
    SkippedCandidate,
    Target,
    TrainingPlan,
)
from paceline.evaluation.advisor.candidates import ModelFiles
from paceline.evaluation.advisor.confirmation import Workload, confirm
from paceline.evaluation.advisor.gpu_alternatives import GpuAlternatives, HeadEstimate, PoolEstimate
from paceline.evaluation.advisor.hardware import Hardware, runs_on_vllm
from paceline.evaluation.advisor.measurement.runner import ModelRunner
from paceline.evaluation.advisor.prediction import ESTIMATED_COST_ERROR, MEASURED_COST_ERROR, Predictor, summarise_kinds
from paceline.evaluation.advisor.progress import RunProgress
from paceline.evaluation.advisor.recommendation import Constraints, fitting_options, recommend
from paceline.evaluation.advisor.recording import MAX_DRAFT_TOKENS, Exchange
from paceline.evaluation.advisor.round_model import Deployment
from paceline.evaluation.advisor.step_times import StepTimes
from paceline.evaluation.advisor.store import ResultStore
from paceline.local.catalogue import published_drafters

TRAINING_TOKENS = 10_000_000  # the shipped drafter had 1.4 million, and DeepSpec's have 1.2 billion
_CUT_OFF_SHARE = 0.5
_NOTABLE_ROUTER_SHARE = 0.2
_NOTABLE_NOISE = 0.2
_BROKEN_ACCEPTED_LENGTH = 1.05  # at K = 1


@dataclass(frozen=True, slots=True)
class Job:
    target: Target
    files: ModelFiles
    hardware: Hardware
    exchanges: Sequence[Exchange]  # either all with answers, or all without
    origin: str  # of the answers
    candidates: Sequence[DrafterOption]
    skipped: Sequence[SkippedCandidate]
    required: Sequence[str]  # the models and folders that the user named; a failure of any other only skips it
    loads: Sequence[int]  # the recommendation is for the first
    hourly_price: float | None = None
    device: str = "cpu"
    threads: int | None = None
    verifiers: int = 1  # that could share a draft GPU
    confirms: bool = False


def advise(job: Job, store: ResultStore, progress: RunProgress) -> Advice:
    on_gpu = job.target.engine == "vllm"
    threads = job.threads or usable_cores()  # otherwise a small draft model would lower them for the target too
    runner = ModelRunner(job.target, job.files, job.candidates, store, progress, device=job.device, threads=threads)
    exchanges = _answered(job, runner, progress)
    target_times = job.hardware.target_times(exchanges) or runner.time_target(exchanges)
    note_noise(job.target.model_id, target_times, progress.note)
    target_size = job.files.target_footprint(job.target.weights)
    cost_error = ESTIMATED_COST_ERROR if job.hardware.costs.is_estimate else MEASURED_COST_ERROR
    deployment = Deployment(exchanges, target_times, job.hardware.overheads)
    predictor = Predictor(deployment, job.loads, target_size, job.hourly_price, cost_error)
    predictions, skipped = [], list(job.skipped)
    for candidate in job.candidates:
        times = None if candidate.method == "ngram" else job.hardware.draft_times(candidate, exchanges)
        try:
            drafter = runner.score(candidate, exchanges, times)
        except PacelineError as error:
            if (candidate.model or candidate.method) in job.required:
                raise
            skipped.append(SkippedCandidate(candidate, str(error)))
            continue
        note_noise(candidate.name, drafter.times, progress.note)
        if drafter.times is not None and candidate.method in CHECKPOINT_METHODS:
            drafter = replace(drafter, times=deployment.overheads.with_features(drafter.times))
        with progress.phase("simulate", f"predicting the gain of {candidate.name}"):
            predictions.append(
                predictor.predict(candidate, drafter, job.files.draft_footprint(candidate, on_gpu=on_gpu))
            )
    streams, memory_bytes = job.loads[0], job.hardware.memory_bytes
    cache = DatasetPlan(SampleShape(DEEPSPEC_LAYERS, target_size.features_per_token // 2), TRAINING_TOKENS)
    training = TrainingPlan(predictor.trained_drafter_gain(streams), cache.tokens, cache.total_bytes)
    head, pool = _gpu_alternatives(job, exchanges, predictions, progress.note)
    _note_caveats(job, deployment, predictor.plain(), predictions, progress.note)
    constraints, confirmation = Constraints(streams, memory_bytes), None
    if job.confirms:
        del runner
        gc.collect()  # frees the models for the clusters
        workload = Workload(job.target, exchanges, streams, job.threads, threads)
        confirmation = asyncio.run(confirm(workload, fitting_options(predictions, constraints), progress))
    return Advice(
        target=job.target,
        answers=job.origin,
        kinds=summarise_kinds(exchanges),
        costs=job.hardware.costs,
        hourly_price=job.hourly_price,
        plain=predictor.plain(),
        candidates=tuple(predictions),
        skipped=tuple(skipped),
        recommendation=recommend(
            job.target, predictions, constraints, training, head, pool=pool, confirmation=confirmation
        ),
        notes=tuple(progress.notes),
        seconds=dict(progress.seconds),
        memory_bytes=memory_bytes,
        confirmation=confirmation,
    )


def _gpu_alternatives(
    job: Job, exchanges: Sequence[Exchange], predictions: Sequence[CandidatePrediction], note: Callable[[str], None]
) -> tuple[HeadEstimate | None, PoolEstimate | None]:
    if job.hardware.target_on_gpu is None:
        return None, None
    alternatives = GpuAlternatives(job.hardware.target_on_gpu, exchanges, job.loads[0])
    # The estimate does not cover translation, which synchronises with the host at every token.
    models = [item for item in predictions if runs_on_vllm(item.candidate) and not item.candidate.is_translated]
    drafts = [(item, job.files.draft_footprint(item.candidate, on_gpu=True)) for item in models]
    pool = alternatives.best_pool(drafts, job.verifiers)
    if drafts:
        note(f"draft pool: {pool or 'one draft GPU has no room for the requests of all --verifiers'}")
    elif job.verifiers > 1:
        note("draft pool: not estimated, since no candidate is a whole draft model with the target's tokenizer")
    return alternatives.best_head(job.target.model), pool


def _answered(job: Job, runner: ModelRunner, progress: RunProgress) -> Sequence[Exchange]:
    if job.exchanges[0].output:
        has_checkpoint = any(candidate.method in CHECKPOINT_METHODS for candidate in job.candidates)
        return runner.fitting(job.exchanges) if has_checkpoint or job.target.engine == "native" else job.exchanges
    exchanges = runner.answer(runner.fitting(job.exchanges))
    num_cut_off = sum(len(exchange.output) == exchange.sampling.max_tokens for exchange in exchanges)
    if num_cut_off > _CUT_OFF_SHARE * len(exchanges):
        progress.note(
            f"--max-tokens cut off {num_cut_off} of {len(exchanges)} answers; longer ones usually gain more, "
            "since prefill is a smaller share of their time"
        )
    return exchanges


def note_noise(model: str, times: StepTimes | None, note: Callable[[str], None]) -> None:
    if times is not None and times.noise > _NOTABLE_NOISE:
        note(
            f"the step times of {model} varied by {times.noise:.0%}, which widens the intervals; "
            "run the command again when the machine is quiet"
        )


def _note_caveats(
    job: Job,
    deployment: Deployment,
    plain: Sequence[Capacity],
    predictions: Sequence[CandidatePrediction],
    note: Callable[[str], None],
) -> None:
    memory_bytes = job.hardware.memory_bytes
    capacities = (*plain, *(load.capacity for item in predictions for load in item.loads))
    if memory_bytes is not None and any(capacity.memory_bytes > memory_bytes for capacity in capacities):
        note(f"settings that need more than the {format_bytes(memory_bytes)} available will be slower than shown")
    overhead_s = deployment.overheads.of_round(1, 1, draft_s=0.0)
    if (share := overhead_s / (overhead_s + deployment.target_times.seconds(1))) > _NOTABLE_ROUTER_SHARE:
        note(
            f"the target is so fast that the trip through the router takes up to {share:.0%} of a round with drafts, "
            "so the gains of other systems will differ"
        )
    has_rounds = any(len(exchange.output) > MAX_DRAFT_TOKENS for exchange in deployment.exchanges)
    for item in predictions:
        if has_rounds and item.candidate.method != "ngram" and item.accepted_length_by_k[1] < _BROKEN_ACCEPTED_LENGTH:
            note(
                f"the drafts of {item.candidate.name} are almost never accepted; it may be damaged or for another model"
            )
    for published in published_drafters(job.target.model):
        note(f"not evaluated: {published.model} ({published.source}); that needs `paceline drafter import`")
