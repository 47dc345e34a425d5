"""Fine-tunes a draft model in a cycle. It learns from the recorded text alone, so the target is never loaded."""

import math
from collections.abc import Iterable, Sequence
from pathlib import Path
from random import Random

import torch

from paceline.common.config.learner import LearnerConfig
from paceline.common.files import completions
from paceline.common.files.completions import CapturedCompletion, CompletionLog
from paceline.common.types.errors import InvalidRequest, Unsupported
from paceline.drafters.versions.state import LearningState
from paceline.engine.devices import require_device
from paceline.engine.loader import names, resolver
from paceline.engine.loader.checkpoint.adapter import is_adapter, read_adapter
from paceline.engine.loader.footprint import footprint
from paceline.engine.loader.identity import fingerprint
from paceline.engine.loader.tokenizer import served_files
from paceline.text.codec import token_table
from paceline.training.adaptation.evaluation import TemperatureFit, measure, predict, score
from paceline.training.adaptation.examples import Example, ExampleBuilder
from paceline.training.adaptation.model import AdaptedModel
from paceline.training.adaptation.trainer import Schedule, StepReport, fine_tune
from paceline.training.learner import responses
from paceline.training.learner.disk import DiskBudget
from paceline.training.learner.interface import Trained
from paceline.training.learner.memory import require_memory
from paceline.training.learner.responses import HELD_OUT, MAX_EVALUATED, TRAINING, evaluated
from paceline.training.learner.run import Run, caches_by_age
from paceline.training.precision import compute_dtype

_TOKEN_BYTES = 32  # as JSON, with its share of the shortest response's other fields
_MAX_CYCLE_TOKENS = 2_000_000  # bounds the examples' memory


class ModelTraining:
    """Implements ``Training``."""

    def __init__(self, config: LearnerConfig, run: Run, state: LearningState) -> None:
        self._config = config
        self._run = run
        self._state = state
        draft = resolver.resolve(config.draft_model)
        self._model = model = _load(config, draft)
        self.base = draft.adapter or draft.folder
        self.draft_model = fingerprint(model.base.folder, model.base.layers)
        self._target_files = served_files(resolver.locate(config.engine.model))
        self._builder = ExampleBuilder(model.tokenizer_files, self._target_files, model.context_length)

    def fits(self, version: Path) -> bool:
        if not is_adapter(version):
            return False
        adapter, base = read_adapter(version), self._model.base
        has_same_layers = names.parse(adapter.base).layers == base.layers
        return has_same_layers and adapter.base_fingerprint == fingerprint(base.folder)

    def store_traffic(self) -> None:
        run, state = self._run, self._state
        version_bytes = torch.bfloat16.itemsize * sum(factor.numel() for factor in self._model.factors.values())
        budget = DiskBudget(run, self._config, state, version_bytes=version_bytes, token_bytes=_TOKEN_BYTES)
        vocab_size = max(token_table(self._target_files)) + 1
        max_tokens = min(_MAX_CYCLE_TOKENS, budget.cycle_tokens)
        selected = responses.select(run.path, state, vocab_size=vocab_size, max_tokens=max_tokens)
        summary = responses.summarise(selected)
        budget.make_room(summary.num_tokens)
        for split, chosen in selected.items():
            with CompletionLog(_file(run.cache, split), {}) as file:
                for response in chosen:
                    file.append(response.completion)
        summary.write(run.cache)

    def train(self, parent: Path | None) -> Trained:
        run, model = self._run, self._model
        new = self._examples(completions.load(_file(run.cache, TRAINING)).completions)
        held_out = self._examples(completions.load(_file(run.cache, HELD_OUT)).completions)
        responses.require_enough({TRAINING: new, HELD_OUT: held_out})
        older = [path for path, _ in caches_by_age(run.folder) if path != run.cache and _file(path, TRAINING).exists()]
        replayed = self._sample(older, TRAINING, len(new))  # so that it is not forgotten
        schedule = Schedule(steps=math.ceil(self._config.epochs * len(new)))

        def report(step: StepReport) -> None:
            run.report(f"training: {step.progress:.0%} of {schedule.steps:,} steps")

        self._switch_to(parent or self.base)
        reached = fine_tune(model, [*new, *replayed], schedule, run.training, report)
        recent = evaluated(held_out)
        earlier = evaluated(self._sample(older, HELD_OUT, MAX_EVALUATED))
        run.report("fitting the temperature")
        on_recent = [predict(model, example) for example in recent]
        on_earlier = [predict(model, example) for example in earlier]
        fit = TemperatureFit([*on_recent, *on_earlier])
        model.temperature = fit.best
        num_tokens = sum(example.num_target_tokens for example in set(reached).intersection(new))
        model.save(run.drafter, target=self._state.model_id, num_tokens=num_tokens)

        def accepted_lengths(folder: Path) -> tuple[float, float]:
            if folder == run.drafter:
                return score(on_recent, fit.without).accepted_length, score(on_earlier, fit.without).accepted_length
            self._switch_to(folder)
            return measure(model, recent).accepted_length, measure(model, earlier).accepted_length

        return Trained({run.cache, *older}, accepted_lengths)

    def _switch_to(self, folder: Path) -> None:
        self._model.load(None if folder == self._model.base.folder else folder)

    def _sample(self, caches: Sequence[Path], split: str, count: int) -> list[Example]:
        """Draw about ``count`` examples evenly from the caches. A resumed cycle draws the same."""
        random = Random(self._state.cycle)  # noqa: S311  # not a secret
        drawn: list[CapturedCompletion] = []
        for cache in caches:
            try:
                stored = completions.load(_file(cache, split)).completions
            except InvalidRequest:  # damaged
                continue
            drawn += random.sample(stored, min(len(stored), math.ceil(count / len(caches))))
        return self._examples(drawn)

    def _examples(self, stored: Iterable[CapturedCompletion]) -> list[Example]:
        return list(filter(None, map(self._builder.build, stored)))


def _load(config: LearnerConfig, draft: resolver.LocalModel) -> AdaptedModel:
    require_device(config.engine.device, "engine.device")
    device = torch.device(config.engine.device)
    num_parameters = footprint(draft, config.engine.dtype).parameters
    require_memory(config, num_parameters * compute_dtype(device).itemsize, "train the draft model")
    try:
        return AdaptedModel(config.draft_model, device)
    except Unsupported as error:
        hint = f"{error.hint}; with an empty draft_model, the learner trains a hidden-state drafter instead"
        raise error.with_hint(hint) from error


def _file(cache: Path, split: str) -> Path:
    return cache / f"{split}.jsonl"
