"""Loads the target and each candidate in turn, and takes from them the answers, predictions and step times."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from typing import Any

from paceline.common.config.draft import DraftConfig, HiddenDrafterConfig
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig
from paceline.common.types.errors import InvalidRequest
from paceline.draft import assembly as drafting
from paceline.drafters.interface import FeatureDrafter
from paceline.drafters.selection import draft_weights, draft_window_tokens
from paceline.drafters.translation.translator import Translator
from paceline.engine.assembly import EngineSpec, LoadedEngine, load_engine
from paceline.engine.interface import Engine
from paceline.evaluation.advisor.advice import CHECKPOINT_METHODS, DrafterOption, Target
from paceline.evaluation.advisor.candidates import ModelFiles, as_checkpoint_error
from paceline.evaluation.advisor.measurement import timing
from paceline.evaluation.advisor.measurement.generation import generate
from paceline.evaluation.advisor.measurement.prefill import max_length
from paceline.evaluation.advisor.measurement.scoring import (
    ngram_drafter,
    score_block_drafter,
    score_draft_model,
    score_translated_model,
    steps_per_target_token,
)
from paceline.evaluation.advisor.progress import RunProgress
from paceline.evaluation.advisor.recording import Exchange, Prediction, Recording
from paceline.evaluation.advisor.round_model import ScoredDrafter
from paceline.evaluation.advisor.step_times import StepTimes
from paceline.evaluation.advisor.store import ResultStore
from paceline.local.spec import SELF_WEIGHTS
from paceline.text.codec import codec_fingerprint
from paceline.verifier import assembly as verifying


class ModelRunner:
    """Loads models as the services do by default. The target is loaded only when something needs it."""

    def __init__(
        self,
        target: Target,
        files: ModelFiles,
        candidates: Sequence[DrafterOption],
        store: ResultStore,
        progress: RunProgress,
        *,
        device: str = "cpu",
        threads: int | None = None,
    ) -> None:
        self._target_id = target.model_id
        self._engine_config = TargetEngineConfig(
            model=target.model, weights=target.weights, device=device, threads=threads
        )
        self._projectors = tuple(item.model for item in candidates if item.method in CHECKPOINT_METHODS)
        self._files = files
        self._store = store
        self._progress = progress

    @cached_property
    def _target(self) -> Engine:
        config = VerifierConfig(engine=self._engine_config, projectors=self._projectors)
        with self._progress.phase("load target", f"loading {self._target_id}"):
            try:
                loaded = verifying.load(config, self._progress.on_loader_line)
            except InvalidRequest as error:
                if error.field != "projectors":
                    raise
                raise error.renamed("--drafter-checkpoint") from error
        assert isinstance(loaded, LoadedEngine)
        return loaded.engine

    def fitting(self, exchanges: Sequence[Exchange]) -> list[Exchange]:
        """Return the exchanges that fit the target's context, shortening the token limit of those not yet answered."""
        limit = max_length(self._target)
        fitting = [
            replace(
                item,
                sampling=replace(item.sampling, max_tokens=min(item.sampling.max_tokens, limit - len(item.prompt))),
            )
            for item in exchanges
            if len(item.prompt) < limit and len(item.tokens) <= limit
        ]
        if not fitting:
            shortest = min(len(item.tokens) for item in exchanges)
            problem = f"even the shortest prompt has {shortest} tokens, but the context holds {limit}"
            raise InvalidRequest("prompts", problem=problem, hint="use shorter prompts")
        if len(fitting) < len(exchanges):
            self._progress.note(
                f"prompts left out for exceeding the context of {limit} tokens: {len(exchanges) - len(fitting)}"
            )
        return fitting

    def answer(self, exchanges: Sequence[Exchange]) -> list[Exchange]:
        info = self._target.info
        keys = [("answer", info.fingerprint, info.numerics_class, item.prompt, item.sampling) for item in exchanges]
        outputs = [tuple(self._store.get(*key) or ()) for key in keys]
        missing = [index for index, output in enumerate(outputs) if not output]
        description = f"generating {len(missing)} answers{_reused(len(outputs) - len(missing))}"
        with self._progress.phase("generate", description) as advance:
            for finished, share in generate(self._target, [exchanges[index] for index in missing]):
                for position, output in finished:
                    outputs[missing[position]] = output
                    self._store.put(output, *keys[missing[position]])
                advance(round(1000 * share), 1000)
        return [replace(item, output=output) for item, output in zip(exchanges, outputs, strict=True)]

    def time_target(self, exchanges: Sequence[Exchange]) -> StepTimes:
        engine = self._target
        with self._progress.phase("time steps", f"timing {self._target_id}"):
            return timing.time_target(engine, exchanges)

    def score(self, candidate: DrafterOption, exchanges: Sequence[Exchange], times: StepTimes | None) -> ScoredDrafter:
        """Record a candidate's predictions, and time its steps unless ``times`` are given."""
        if candidate.method == "ngram":
            lookups = self._record(candidate, exchanges, None, partial(score_block_drafter, ngram_drafter()))
            return ScoredDrafter(Recording(exchanges, lookups, is_autoregressive=False))
        is_checkpoint = candidate.method in CHECKPOINT_METHODS
        steps_per_token, window_tokens = 1.0, 0
        if is_checkpoint:
            target = self._target
            with self._progress.phase("load drafters", f"loading {candidate.name}"):
                drafter, fingerprint = self._load_checkpoint(candidate)
            identity: tuple[str, ...] = fingerprint, target.info.fingerprint, target.info.numerics_class
            predict = partial(score_block_drafter, drafter, target=target)
            measure = partial(timing.time_block_drafter, drafter, exchanges, max_length(target))
        else:
            with self._progress.phase("load drafters", f"loading {candidate.name}"):
                loaded = self._load_draft_model(candidate)
            engine = loaded.engine
            if times is None:  # given times are a GPU's
                window_tokens = draft_window_tokens(DraftConfig(engine=self._engine_config))
            identity = engine.info.fingerprint, engine.info.numerics_class, str(window_tokens)
            predict = partial(score_draft_model, engine, window_tokens=window_tokens)
            measure = partial(timing.time_draft_model, engine, [item.windowed(window_tokens) for item in exchanges])
            if candidate.is_translated:
                tokenizers = loaded.tokenizer_files, self._files.target_tokenizer()
                translator = Translator(*tokenizers)
                identity += tuple(map(codec_fingerprint, tokenizers))
                predict = partial(score_translated_model, engine, translator, window_tokens=window_tokens)
                steps_per_token = steps_per_target_token(translator, exchanges)
        predictions = self._record(candidate, exchanges, identity, predict)
        if times is None:
            with self._progress.phase("time steps", f"timing {candidate.name}"):
                times = measure()
        recording = Recording(exchanges, predictions, is_autoregressive=not is_checkpoint)
        return ScoredDrafter(recording, times.scaled(steps_per_token), window_tokens)

    def _record(
        self,
        candidate: DrafterOption,
        exchanges: Sequence[Exchange],
        identity: tuple[str, ...] | None,
        predict: Callable[[Exchange], list[Prediction]],
    ) -> list[list[Prediction]]:
        """Predictions are stored under the drafter's ``identity``, if it has one."""
        keys = [("predictions", identity, item.prompt, item.sampling, item.output) for item in exchanges]
        recorded: list[Any] = [self._store.get(*key) if identity else None for key in keys]
        description = f"scoring {candidate.name}{_reused(len(recorded) - recorded.count(None))}"
        with self._progress.phase("score", description) as advance:
            for index, exchange in enumerate(exchanges):
                if recorded[index] is None:
                    recorded[index] = predict(exchange)
                    if identity:
                        self._store.put(recorded[index], *keys[index])
                advance(index + 1, len(exchanges))
        return [[Prediction(*prediction) for prediction in answer] for answer in recorded]

    def _load_draft_model(self, candidate: DrafterOption) -> LoadedEngine:
        target = self._engine_config
        model, weights = (target.model, SELF_WEIGHTS) if candidate.method == "self" else (candidate.model, "")
        preferred = draft_weights(DraftConfig(engine=target.model_copy(update={"model": model, "weights": weights})))
        spec = EngineSpec(
            model, weights=weights, device=target.device, threads=target.threads, preferred_weights=preferred
        )
        return load_engine(spec, self._progress.on_loader_line)

    def _load_checkpoint(self, candidate: DrafterOption) -> tuple[FeatureDrafter, str]:
        target = self._engine_config
        hidden = HiddenDrafterConfig(checkpoint=candidate.model, target=target.model, device=target.device)
        config = DraftConfig(engine=None, drafters=(candidate.method,), hidden=hidden)
        with as_checkpoint_error(candidate.model):
            (offered,) = drafting.assemble(config, self._progress.on_loader_line)
        assert isinstance(offered.drafter, FeatureDrafter)
        return offered.drafter, offered.model.fingerprint


def _reused(count: int) -> str:
    return f" ({count} reused from an earlier run)" if count else ""
