"""Trains a hidden-state drafter in a cycle."""

import gc
import math
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from paceline.common.config.learner import LearnerConfig
from paceline.common.types.errors import PacelineError
from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.config import HiddenConfig
from paceline.drafters.hidden.untrained import default_config
from paceline.drafters.versions.state import LearningState
from paceline.engine.loader import resolver
from paceline.engine.loader.checkpoint.adapter import is_adapter
from paceline.training import setup
from paceline.training.distributed import ProcessGroup
from paceline.training.initialisation import has_copyable_layers
from paceline.training.learner import data
from paceline.training.learner.interface import Trained
from paceline.training.learner.responses import HELD_OUT, TRAINING, TooFewResponses, evaluated, with_replay
from paceline.training.learner.run import Run, caches_by_age, remove
from paceline.training.recipe import Recipe
from paceline.training.trainer import Trainer

_RECIPE = Recipe(steps=1, batch_size=4, anchors=32, warmup_steps=10, freeze_projection=True)


class HiddenTraining:
    """Implements ``Training``."""

    draft_model = ""

    def __init__(self, config: LearnerConfig, run: Run, state: LearningState) -> None:
        self._config = config
        self._run = run
        self._state = state
        self._target = resolver.resolve(config.engine.model)
        self.base = Path(config.checkpoint).expanduser() if config.checkpoint else None

    def fits(self, version: Path) -> bool:
        return not is_adapter(version)

    def store_traffic(self) -> None:
        drafter = checkpoint.read_config(self.base) if self.base else default_config(self._target)
        assert isinstance(drafter, HiddenConfig), drafter
        data.capture(self._run, self._config, self._state, drafter, self._target)
        gc.collect()  # the engine

    def train(self, parent: Path | None) -> Trained:
        run, recipe = self._run, self._recipe(parent)
        training = [*self._caches(TRAINING), *data.readable_caches(run, data.GENERAL)]
        held_out = self._caches(HELD_OUT)
        device = torch.device(self._config.engine.device)
        context = setup.RunContext(run.training, training, device, ProcessGroup(), lambda _: None, held_out)
        try:
            trainer = setup.resume_run(context)
        except PacelineError:  # nothing was saved yet
            remove(run.training)
            trainer = setup.start_run(recipe, context)
        samples = trainer.samples
        num_new = len(samples.caches[0])
        num_recent = len(samples.caches[len(training)])
        samples.training = with_replay(samples.training[:num_new], samples.training[num_new:])
        trainer.run(lambda report: run.report(f"training: {report.progress:.0%} of {recipe.steps:,} steps"))
        return Trained({path.parent for path in training}, partial(self._measure, trainer, num_recent))

    def _caches(self, split: str) -> list[Path]:
        """Return this cycle's first."""
        caches = list(data.readable_caches(self._run, split))
        if self._run.cache / split not in caches:
            raise TooFewResponses(f"no {split} responses")
        return caches

    def _recipe(self, parent: Path | None) -> Recipe:
        summary = dict(caches_by_age(self._run.folder))[self._run.cache]
        steps = math.ceil(self._config.epochs * summary.num_trained_tokens / (_RECIPE.batch_size * _RECIPE.anchors))
        recipe = replace(_RECIPE, model=self._config.engine.model, steps=steps, seed=self._state.cycle)
        if parent is None:
            return recipe if has_copyable_layers(self._target) else replace(recipe, init="random")
        return replace(
            recipe, init=str(parent), learning_rate=7e-4, distillation=0.3, extend_vocab=data.MAX_DRAFT_VOCAB
        )

    def _measure(self, trainer: Trainer, num_recent: int, folder: Path) -> tuple[float, float]:
        head, held_out = trainer.drafter.lm_head, trainer.samples.held_out
        drafter = checkpoint.load(folder, self._target, dtype=head.dtype).to(head.device)

        def tau(indices: Sequence[int]) -> float:
            return trainer.greedy_tau(drafter, indices) if indices else 0.0

        return tau(evaluated(held_out[:num_recent])), tau(evaluated(held_out[num_recent:]))
