"""One training cycle: capture, train, evaluate. It has its own process, so that an idle learner holds no model."""

from __future__ import annotations

import gc
import math
import shutil
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import torch

from paceline.config.learner import LearnerConfig
from paceline.drafters.hidden import checkpoint
from paceline.drafters.hidden.config import HiddenConfig
from paceline.drafters.hidden.untrained import default_config
from paceline.engine.loader import resolver
from paceline.files.atomic import write_atomically
from paceline.learner import data
from paceline.learner.run import CycleResult, Run, caches_by_age
from paceline.learning.folder import LearningFolder, checksum
from paceline.learning.state import LearningState, Version
from paceline.runtime.command import report_error
from paceline.runtime.process import follow_parent
from paceline.training import setup
from paceline.training.distributed import ProcessGroup
from paceline.training.initialisation import has_copyable_layers
from paceline.training.recipe import Recipe
from paceline.training.trainer import Trainer
from paceline.types.errors import PacelineError

MIN_RETAINED = 0.95  # of the accepted length on earlier traffic
_EVAL_SAMPLES = 32  # each of recent and of earlier traffic
_MIN_EVAL_SAMPLES = 4
_RECIPE = Recipe(steps=1, batch_size=4, anchors=32, warmup_steps=10, freeze_projection=True)


def run_cycle(config: LearnerConfig, run: Run, state: LearningState) -> CycleResult:
    target = resolver.resolve(config.engine.model)
    base = Path(config.checkpoint).expanduser() if config.checkpoint else None
    drafter = checkpoint.read_config(base) if base else default_config(target)
    assert isinstance(drafter, HiddenConfig), drafter
    data.capture(run, config, state, drafter)
    gc.collect()  # the engine
    summaries = dict(caches_by_age(run.folder))
    training, held_out = (list(data.readable_caches(run, split)) for split in (data.TRAINING, data.HELD_OUT))
    if run.cache / data.TRAINING not in training or not held_out:
        return CycleResult(message="too few distinct prompts to both train and evaluate")

    training += data.readable_caches(run, data.GENERAL)
    baselines = _baselines(run.folder, state, base)
    steps = math.ceil(config.epochs * summaries[run.cache].num_trained_tokens / (_RECIPE.batch_size * _RECIPE.anchors))
    recipe = replace(_RECIPE, model=config.engine.model, steps=steps, seed=state.cycle)
    if baselines:
        recipe = replace(
            recipe, init=str(baselines[0]), learning_rate=7e-4, distillation=0.3, extend_vocab=data.MAX_DRAFT_VOCAB
        )
    elif not has_copyable_layers(target):
        recipe = replace(recipe, init="random")
    device = torch.device(config.engine.device)
    trainer = _train(
        run, recipe, setup.RunContext(run.training, training, device, ProcessGroup(), lambda _: None, held_out)
    )

    run.report("evaluating on held-out requests")
    tau, is_better, message = judge(
        [_measure(trainer, path, target) for path in (run.drafter, *baselines)], config.min_gain
    )
    if not is_better:
        return CycleResult(message=message)
    parents = [version for version in state.versions if version.model_id == Path(trainer.recipe.init).name]
    tenants = {tenant for summary in summaries.values() for tenant in summary.tenants}
    tenants.update(*(parent.tenants for parent in parents))
    digest = checksum(run.drafter)
    model_id = f"learned-{state.cycle}-{digest[:8]}"
    version = Version(
        model_id=model_id, checksum=digest, tenants=tuple(sorted(tenants)), held_out_tau=tau, reason=message
    )
    return CycleResult(message=message, version=version)


def judge(taus: Sequence[tuple[float, float]], min_gain: float) -> tuple[float, bool, str]:
    """Return the candidate's accepted length, whether it should become a canary, and a summary.

    ``taus`` holds accepted lengths on (recent, earlier) requests: the candidate's, followed by those of the baselines.
    Without a baseline, the candidate is compared with plain decoding.
    """
    (recent, earlier), *baselines = taus
    old_recent, old_earlier = map(max, zip((1.0, 0.0), *baselines, strict=True))
    message = f"held-out τ {recent:.2f} vs {old_recent:.2f}"
    if old_earlier:
        message += f", and {earlier:.2f} vs {old_earlier:.2f} on earlier requests"
    return recent, recent > (1 + min_gain) * old_recent and earlier >= MIN_RETAINED * old_earlier, message


def _baselines(folder: LearningFolder, state: LearningState, base: Path | None) -> list[Path]:
    """Return the drafters to beat. Training continues from the first."""
    baselines = [folder.versions / version.model_id for version in state.live]
    if base is not None:  # otherwise each version could forget another 5 %
        baselines.append(base)
    if not baselines and (rejected := state.newest("rolled_back")):  # a first drafter may need many cycles to win
        baselines.append(folder.versions / rejected.model_id)
    return baselines


def _train(run: Run, recipe: Recipe, context: setup.RunContext) -> Trainer:
    try:
        trainer = setup.resume_run(context)
    except PacelineError:  # nothing was saved yet
        shutil.rmtree(run.training, ignore_errors=True)
        trainer = setup.start_run(recipe, context)
    # Earlier traffic is replayed so that it is not forgotten, but however much there is, a quarter or more is new.
    samples, num_new = trainer.samples, len(trainer.samples.caches[0])
    samples.training += samples.training[:num_new] * ((len(samples.training) - num_new) // (3 * num_new))
    trainer.run(lambda report: run.report(f"training: {report.progress:.0%} of {recipe.steps:,} steps"))
    return trainer


def _measure(trainer: Trainer, folder: Path, target: resolver.LocalModel) -> tuple[float, float]:
    """Return a checkpoint's τ on recent and on earlier held-out requests; 0 if there are too few."""
    head = trainer.drafter.lm_head
    drafter = checkpoint.load(folder, target, dtype=head.dtype).to(head.device)
    recent, earlier = trainer.samples.held_out[:_EVAL_SAMPLES], trainer.samples.held_out[_EVAL_SAMPLES:]

    def tau(indices: Sequence[int]) -> float:
        return trainer.greedy_tau(drafter, indices) if len(indices) >= _MIN_EVAL_SAMPLES else 0.0

    return tau(recent), tau(earlier[:: 1 + len(earlier) // _EVAL_SAMPLES])


def main(config: LearnerConfig) -> int:
    folder, started_at = LearningFolder(config.folder), time.monotonic()
    state = folder.read()
    run = Run(folder, state.cycle)
    if config.engine.threads:
        torch.set_num_threads(config.engine.threads)
    try:
        result = run_cycle(config, run, state).model_copy(update={"duration_s": time.monotonic() - started_at})
        write_atomically(run.path / CycleResult.file_name, result.model_dump_json().encode())
    except (PacelineError, OSError) as error:
        with suppress(OSError):
            run.report(str(error))
        return report_error(error)
    return 0


if __name__ == "__main__":
    follow_parent(int(sys.argv[2]))
    sys.exit(main(LearnerConfig.model_validate_json(sys.argv[1])))
