"""Chooses between the best candidate, a published head, a draft pool and not speculating."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace

from paceline.evaluation.advisor.advice import (
    CHECKPOINT_METHODS,
    Advice,
    CandidatePrediction,
    Confirmation,
    DrafterOption,
    LoadPrediction,
    Recommendation,
    Target,
    TrainingPlan,
)
from paceline.evaluation.advisor.candidates import NGRAM
from paceline.evaluation.advisor.emit import Emitted, emit, up_command
from paceline.evaluation.advisor.emit.settings import as_comments
from paceline.evaluation.advisor.emit.up import pool_command
from paceline.evaluation.advisor.gpu_alternatives import HeadEstimate, PoolEstimate
from paceline.evaluation.paired import MIN_TURNS

MIN_GAIN = 1.05  # less is within the error of the prediction, and does not justify another service
GOOD_GAIN = 1.5  # from here on, training is not proposed
MIN_ASSUMED_ADVANTAGE = 1.25  # over the best candidate, of a head or a trained drafter whose gain is only assumed
_CACHE_FOLDER, _RUN_FOLDER = "target-cache", "drafter-run"


@dataclass(frozen=True, slots=True)
class Constraints:
    streams: int
    memory_bytes: int | None = None  # of the machine or GPU, if known


def recommend(
    target: Target,
    predictions: Sequence[CandidatePrediction],
    constraints: Constraints,
    training: TrainingPlan,
    head: HeadEstimate | None = None,
    *,
    pool: PoolEstimate | None = None,
    confirmation: Confirmation | None = None,
) -> Recommendation:
    fitting = fitting_options(predictions, constraints)
    if not fitting:
        reason = "No candidate fits in memory at this load. Use fewer streams, or a smaller or quantised model."
        return Recommendation("do not speculate", constraints.streams, reason, (up_command(target, None),))
    if confirmation is None:
        candidate, load = max(fitting, key=lambda option: option[1].gain.value)
        serving = _serve(target, candidate, load)
    else:
        candidate = confirmation.candidates[0].candidate
        load = replace(dict(fitting)[candidate], gain=confirmation.candidates[0].gain)
        serving = replace(_serve(target, candidate, load, is_measured=True), doubt=_doubt(confirmation))
    has_checkpoint = any(item.candidate.method in CHECKPOINT_METHODS for item in predictions)
    gain = max(1.0, load.gain.value)
    best = f"The best candidate, {candidate.name}, would run at {load.gain.value:.2f} times the speed of plain decoding"
    pool_gain = pool.gain_per_gpu if pool else 0.0
    if head is not None and not has_checkpoint and head.gain >= max(MIN_ASSUMED_ADVANTAGE * gain, pool_gain):
        reason = (
            f"{best}. Inside vLLM, {head.head.model} would reach about {head.gain:.1f}, at an assumed acceptance rate; "
            "check it with `paceline eval`."
        )
        command = up_command(target, NGRAM, head.engine_args)
        return replace(serving, action="use a published head", reason=reason, commands=(command,))
    if pool is not None and pool_gain >= MIN_GAIN * gain:
        reason = f"{best} on the target's GPUs, whereas {pool}."
        command = pool_command(target, pool.candidate, pool.verifiers, pool.kv_tokens)
        return replace(serving, action="use a draft pool", reason=reason, commands=(command,))
    if has_checkpoint or gain >= GOOD_GAIN or training.assumed_gain < MIN_ASSUMED_ADVANTAGE * gain:
        return serving
    return replace(serving, training=replace(training, commands=_training_commands(target)))


def _doubt(confirmation: Confirmation) -> str:
    best = confirmation.candidates[0]
    if confirmation.was_busy:
        return "other programs were using this machine's cores; run the command again when it is idle"
    if best.turns < MIN_TURNS:
        return "too few requests finished in time; lower --max-tokens or --streams"
    if best.gain.low < 1 < MIN_GAIN < best.gain.high:
        return f"{best.candidate.name} may be no faster than plain decoding; a higher --limit narrows the interval"
    if confirmation.rivals and best.gain.value >= MIN_GAIN:
        rivals = " and ".join(confirmation.rivals)
        return f"{rivals} may be as fast as {best.candidate.name}; a higher --limit narrows the intervals"
    return ""


def settings_for(system: str, advice: Advice) -> Emitted:
    """Write the recommendation for a system. If that lacks its method, say so and use the best one that it has."""
    target, recommendation = advice.target, advice.recommendation
    emitted = emit(system, target, recommendation)
    if emitted.supported or recommendation.candidate is None:
        return emitted
    options = fitting_options(advice.candidates, Constraints(recommendation.streams, advice.memory_bytes))
    for candidate, load in sorted(options, key=lambda option: -option[1].gain.value):
        second = _serve(target, candidate, load)
        if second.num_draft_tokens:
            fallback = emit(system, target, second)
            if fallback.supported:
                best = recommendation.candidate
                why = " but has another tokenizer" if best.is_translated else ""
                lacks = f"NOT SUPPORTED: {system} cannot draft with {best.name}, which is recommended{why}."
                header = as_comments([lacks, "These settings use the best candidate that it supports."])
                return replace(fallback, text=header + fallback.text, supported=False)
    return emitted


def fitting_options(
    predictions: Sequence[CandidatePrediction], constraints: Constraints
) -> list[tuple[DrafterOption, LoadPrediction]]:
    limit = constraints.memory_bytes
    return [
        (item.candidate, load)
        for item in predictions
        for load in item.loads
        if load.capacity.streams == constraints.streams and (limit is None or load.capacity.memory_bytes <= limit)
    ]


def _serve(
    target: Target, candidate: DrafterOption, load: LoadPrediction, *, is_measured: bool = False
) -> Recommendation:
    streams, gain = load.capacity.streams, load.gain
    verb = "ran" if is_measured else "is predicted to run"
    speed = f"{verb} at {gain.value:.2f} times the speed of plain decoding ({gain.low:.2f} to {gain.high:.2f})."
    caveat = "" if is_measured else " It has not been run, so check with `paceline eval`."
    if gain.value < MIN_GAIN:
        reason = f"No candidate gains {MIN_GAIN - 1:.0%}. The best, {candidate.name}, {speed}{caveat}"
        return Recommendation("do not speculate", streams, reason, (up_command(target, None),), is_measured=is_measured)
    best_k = max(load.gain_by_k, key=lambda k: load.gain_by_k[k].value)
    return Recommendation(
        "speculate",
        streams,
        f"With {candidate.name}, the model {speed}{caveat}",
        (up_command(target, candidate),),
        candidate,
        gain,
        num_draft_tokens=best_k if load.gain_by_k[best_k].value > 1 else 0,
        is_measured=is_measured,
    )


def _training_commands(target: Target) -> tuple[str, ...]:
    model = ("--model", target.model)
    device = ("--device", "cuda") if target.engine == "vllm" else ()
    # `train` has no --weights: it learns the quantised target from the captured answers and hidden states.
    weights = ("--weights", target.weights) if target.weights else ()
    capture = ("paceline", "dataset", "capture", *model, *weights, *device)
    trained = DrafterOption("trained", "dspark", f"{_RUN_FOLDER}/drafter")
    return (
        shlex.join((*capture, "--prompts", "PROMPTS", "--out", _CACHE_FOLDER)),
        shlex.join(("paceline", "train", *model, *device, "--cache", _CACHE_FOLDER, "--out", _RUN_FOLDER)),
        up_command(target, trained),
    )
