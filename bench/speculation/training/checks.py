"""Trains one recipe with and without a kill, and on a corrupt copy of its cache."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from argparse import Namespace
from dataclasses import dataclass, replace
from pathlib import Path

import torch
from paceline.datasets import CacheSpec, TargetCache, TargetCacheWriter, seal
from paceline.training import setup, state
from paceline.training.distributed import ProcessGroup
from paceline.training.evaluation import AcceptanceStats
from paceline.training.quick import QuickSettings, prepare_cache
from paceline.training.recipe import Recipe
from paceline.types.errors import InvalidRequest

from bench.lib import stats
from bench.speculation.training.corruption import NUM_TRAINING_STEPS, corrupt_copy, count_readable, reported_samples

_POLL_INTERVAL_S = 0.2
_CALIBRATION_STEPS = 60  # calibration ends at this step or after _CALIBRATION_S, whichever is first
_CALIBRATION_S = 30.0
_WARM_UP_STEPS = 5
_OPEN_ENDED_STEPS = 10_000  # for runs that are never trained to the end
_SAVES_BEFORE_KILL = 10  # approximately
_MAX_SAVE_INTERVAL_S = 10.0
_QUICK_HELD_OUT_EVERY = 3


def log(line: str) -> None:
    print(line, flush=True)


def capture_cache(arguments: Namespace, scratch: Path) -> Path:
    """Capture the target's greedy completions of the bundled training prompts."""
    started = time.monotonic()
    settings = QuickSettings(prompts=arguments.prompts, max_tokens=arguments.tokens)
    folder = prepare_cache(scratch, arguments.model, arguments.threads, log, settings=settings)
    cache = TargetCache.open(folder)
    log(f"captured {len(cache)} samples with {int(cache.lengths.sum()):,} tokens in {time.monotonic() - started:.0f} s")
    return folder


def split_cache(source: Path, scratch: Path) -> tuple[Path, Path]:
    """Copy a cache's samples into a training cache and an evaluation cache, and return their folders."""
    cache = TargetCache.open(source)
    spec = CacheSpec(cache.manifest.target_layer_ids, cache.manifest.hidden_size, cache.manifest.target_model)
    training = scratch / "training-cache"
    evaluation = scratch / "evaluation-cache"
    with TargetCacheWriter(training, spec) as training_writer, TargetCacheWriter(evaluation, spec) as evaluation_writer:
        for sample_id in range(len(cache)):
            writer = training_writer if sample_id % _QUICK_HELD_OUT_EVERY else evaluation_writer
            writer.write(cache[sample_id])
    seal(training)
    seal(evaluation)
    return training, evaluation


@dataclass(frozen=True, slots=True)
class Runs:
    """Training runs that share caches and a recipe. Each has a named folder in ``scratch``."""

    scratch: Path
    caches: list[Path]
    evaluation_caches: list[Path]  # held out in addition to the trainer's own split
    recipe: Recipe  # each run sets its own number of steps
    threads: int

    def initialise(self, name: str) -> None:
        """Save an untrained run."""
        setup.start_run(self.recipe, self._context(name, self.caches)).save()

    def evaluate(self, name: str) -> AcceptanceStats:
        """Evaluate a run's saved state. Raises InvalidRequest if too few samples are held out for an interval."""
        trainer = setup.resume_run(self._context(name, self.caches + self.evaluation_caches))
        samples = trainer.samples
        first_extra = sum(map(len, samples.caches[: len(self.caches)]))
        samples.held_out = sorted({*samples.held_out, *range(first_extra, len(samples))})
        if len(samples.held_out) < stats.MIN_REPEATS:
            expected = f"a cache with at least {stats.MIN_REPEATS} held-out samples"
            raise InvalidRequest("prompts", expected=expected, got=len(samples.held_out))
        return trainer.evaluate()

    def folder(self, name: str) -> Path:
        return self.scratch / name

    def command(self, name: str, num_steps: int, save_interval_s: float = _MAX_SAVE_INTERVAL_S) -> list[str]:
        command = [sys.executable, "-m", "paceline.training", "--out", str(self.folder(name))]
        command += [word for cache in self.caches for word in ("--cache", str(cache))]
        command += ["--model", self.recipe.model, "--draft-vocab", str(self.recipe.draft_vocab)]
        command += ["--steps", str(num_steps), "--threads", str(self.threads), "--save-seconds", f"{save_interval_s:g}"]
        return command

    def losses(self, name: str) -> list[float]:
        """Return the loss of every step that is completely logged."""
        path = self.folder(name) / state.LOG_FILE
        lines = path.read_text().splitlines() if path.exists() else []
        return [json.loads(line)["loss"] for line in lines if line.endswith("}")]

    def _context(self, name: str, caches: list[Path]) -> setup.RunContext:
        return setup.RunContext(self.folder(name), caches, torch.device("cpu"), ProcessGroup(), log)


def calibrate_step_s(runs: Runs) -> float:
    """Measure the time per step in a short run, excluding its warm-up steps."""
    readings: list[tuple[int, float]] = []  # the number of logged steps, and the time
    with subprocess.Popen(runs.command("calibration", _OPEN_ENDED_STEPS)) as child:
        try:
            while child.poll() is None and not _is_calibrated(readings):
                num_steps = len(runs.losses("calibration"))
                if num_steps >= _WARM_UP_STEPS and (not readings or num_steps > readings[-1][0]):
                    readings.append((num_steps, time.monotonic()))
                time.sleep(_POLL_INTERVAL_S)
        finally:
            child.kill()
    if not _is_calibrated(readings):
        raise RuntimeError(f"the calibration run ended with exit code {child.returncode}")
    first_step, started = readings[0]
    last_step, ended = readings[-1]
    return (ended - started) / (last_step - first_step)


def _is_calibrated(readings: list[tuple[int, float]]) -> bool:
    if len(readings) < 2:
        return False
    return readings[-1][0] >= _CALIBRATION_STEPS or readings[-1][1] - readings[0][1] > _CALIBRATION_S


def run_until_killed(runs: Runs, name: str, command: list[str], kill_step: int) -> None:
    """Start a run and kill it once it has logged ``kill_step`` steps. Raises RuntimeError if it exits first."""
    with subprocess.Popen(command) as child:
        try:
            while child.poll() is None and len(runs.losses(name)) < kill_step:
                time.sleep(_POLL_INTERVAL_S)
            if child.poll() is not None:
                raise RuntimeError(f"the run ended with exit code {child.returncode} before step {kill_step}")
        finally:
            child.kill()


def check_resumption(runs: Runs, num_steps: int) -> bool:
    """Train the runs "uninterrupted" and "killed", and compare their losses."""
    started = time.monotonic()
    subprocess.run(runs.command("uninterrupted", num_steps), check=True)
    minutes = (time.monotonic() - started) / 60
    log(f"the uninterrupted run took {minutes:.1f} minutes, including start-up and evaluation")

    training_s = state.load(runs.folder("uninterrupted")).elapsed_s
    command = runs.command("killed", num_steps, min(_MAX_SAVE_INTERVAL_S, training_s / 2 / _SAVES_BEFORE_KILL))
    run_until_killed(runs, "killed", command, num_steps // 2)
    num_logged = len(runs.losses("killed"))
    num_saved = state.load(runs.folder("killed")).step
    subprocess.run([*command, "--resume"], check=True)

    expected = runs.losses("uninterrupted")
    losses = runs.losses("killed")
    log(f"killed after step {num_logged}, resumed after step {num_saved}, {len(losses)} steps logged in total")
    num_differing = sum(a != b for a, b in zip(expected, losses, strict=False))
    met = len(expected) == len(losses) == num_steps and not num_differing and 0 < num_saved <= num_logged < num_steps
    name = f"losses that differ from the uninterrupted run, {num_steps} steps, {num_steps - num_saved} after resuming"
    return stats.bars({f"{name}: {num_differing}": met})


def check_improvement(before: AcceptanceStats, after: AcceptanceStats) -> bool:
    indices = [index for index in range(len(before.rounds)) if before.rounds[index] and after.rounds[index]]
    log(
        f"greedy τ on {len(indices)} held-out samples: {before.tau:.2f} ({sum(before.rounds)} rounds) before, "
        f"{after.tau:.2f} ({sum(after.rounds)} rounds) after: {after.tau - before.tau:+.2f}"
    )
    gain = stats.ratio(
        [after.committed[index] / after.rounds[index] for index in indices],
        [before.committed[index] / before.rounds[index] for index in indices],
    )
    return stats.bars({f"τ after training relative to τ before, per sample, above 1: {gain}": gain.low > 1})


def check_corruption(runs: Runs) -> bool:
    """Flip one byte in a copy of the first cache, then verify, read and train on the copy."""
    copy = corrupt_copy(runs.caches[0], runs.folder("corrupt-cache"), runs.recipe.seed)
    log(f"flipped byte {copy.offset:,} of {copy.shard}, in sample {copy.sample_id} of {copy.num_samples}")
    reported = reported_samples(copy.folder)
    subprocess.run(replace(runs, caches=[copy.folder]).command("corrupt", NUM_TRAINING_STEPS), check=True)
    num_read = count_readable(copy)
    num_steps = len(runs.losses("corrupt"))
    return stats.bars(
        {
            f"samples that `paceline dataset verify` reports: {reported}": reported == [copy.sample_id],
            f"samples read from the copy: {num_read} of {copy.num_samples}": num_read == copy.num_samples - 1,
            f"steps trained on the copy: {num_steps} of {NUM_TRAINING_STEPS}": num_steps == NUM_TRAINING_STEPS,
        }
    )


def measure(arguments: Namespace, scratch: Path) -> bool:
    caches = arguments.cache or [capture_cache(arguments, scratch)]
    evaluation_caches = []
    if arguments.quick and not arguments.cache:
        training, evaluation = split_cache(caches[0], scratch)
        caches = [training]
        evaluation_caches = [evaluation]
    recipe = Recipe(model=arguments.model, steps=_OPEN_ENDED_STEPS, draft_vocab=arguments.draft_vocab)
    runs = Runs(scratch, caches, evaluation_caches, recipe, arguments.threads)
    runs.initialise("untrained")
    before = runs.evaluate("untrained")
    num_steps = arguments.steps
    if not num_steps:
        step_s = calibrate_step_s(runs)
        num_steps = max(2 * _CALIBRATION_STEPS, round(60 * arguments.minutes / step_s))
        log(f"a step takes {step_s:.3f} s, so {num_steps} steps take about {num_steps * step_s / 60:.1f} minutes")
    met = check_resumption(runs, num_steps)
    met &= check_improvement(before, runs.evaluate("killed"))
    return check_corruption(runs) and met
