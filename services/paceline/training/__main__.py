"""``python -m paceline.training``, which ``paceline train`` runs."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click
import torch

from paceline.common.files import output_kinds
from paceline.common.runtime.programs.arguments import Command, ListOption
from paceline.common.runtime.programs.command import EXIT_INTERRUPTED, Progress, report_error
from paceline.common.runtime.programs.output_options import OutputPath, check_outputs
from paceline.common.runtime.programs.process import on_stop_signals
from paceline.common.types.errors import InvalidRequest, PacelineError
from paceline.engine.loader import names
from paceline.training import quick as quick_run
from paceline.training import setup
from paceline.training.distributed import ProcessGroup
from paceline.training.progress import TrainingProgress
from paceline.training.recipe import Recipe
from paceline.training.state import STATE_FILE
from paceline.training.trainer import DRAFTER_FOLDER, SAVE_INTERVAL_S, Trainer

_DEFAULT_MINUTES = 20.0
_DEFAULTS = Recipe(steps=1)


def _recipe_option(flag: str, text: str) -> Callable[[Callable[..., int]], Callable[..., int]]:
    """Declare an option with the type and default of the Recipe field of the same name."""
    return click.option(flag, default=getattr(_DEFAULTS, flag.removeprefix("--").replace("-", "_")), help=text)


@click.command("paceline train", cls=Command)
@click.option("--cache", "caches", type=Path, multiple=True, help="Target cache to train on. May be repeated.")
@click.option(
    "--out",
    type=OutputPath(output_kinds.TRAINING_RUN),
    required=True,
    help="Run folder. The drafter is saved in its drafter/ subfolder.",
)
@click.option("--quick", is_flag=True, help="Generate prompts and capture a small target cache first, then train.")
@click.option("--resume", is_flag=True, help="Resume the run in --out. Pass --model if its target has moved.")
@click.option("--model", help="Target model: demo, a folder, a GGUF file or a Hugging Face id.  [default: demo]")
@click.option("--device", default="cpu", help="Device to train on: cpu, cuda or cuda:N.")
@click.option("--threads", type=int, help="Number of CPU threads.")
@click.option("--save-seconds", default=SAVE_INTERVAL_S, help="Seconds between checkpoints.")
@_recipe_option("--drafter", "Drafter architecture: dspark or dflash.")
@_recipe_option("--block-size", "Positions per block: one anchor token followed by mask tokens.")
@_recipe_option("--layers", "Number of decoder layers in the drafter.")
@_recipe_option("--draft-vocab", "Size of the draft vocabulary, which holds the target's most frequent tokens.")
@_recipe_option("--markov-rank", "Rank of the Markov head.")
@_recipe_option("--mask-token-id", "Token id that fills the masked positions of a block.")
@_recipe_option("--init", "Initial weights: target (copy target layers), random, or a drafter folder to fine-tune.")
@click.option(
    "--init-layers",
    cls=ListOption,
    type=int,
    metavar="LAYER...",
    help="Target layers to copy, one per drafter layer.  [default: the last ones]",
)
@click.option(
    "--freeze-projection", is_flag=True, help="Do not train the projection, so that verifiers need no new one."
)
@_recipe_option("--extend-vocab", "When fine-tuning, add the cache's tokens to the draft vocabulary, up to this size.")
@click.option("--steps", type=int, help="Number of training steps. The result is the same if the run is resumed.")
@click.option("--minutes", type=float, help="Wall-clock training time, instead of --steps.  [default: 20; --quick: 13]")
@_recipe_option("--batch-size", "Samples per step, summed over all processes.")
@_recipe_option("--anchors", "Maximum number of blocks per sample.")
@_recipe_option("--learning-rate", "Peak learning rate.")
@_recipe_option("--warmup-steps", "Steps of linear learning-rate warm-up.")
@_recipe_option("--seed", "Seed for the initial weights and the sample order.")
@_recipe_option("--cross-entropy", "Weight of the cross-entropy loss.")
@_recipe_option("--distillation", "Initial weight of the distillation loss, which decays linearly to zero.")
@_recipe_option("--total-variation", "Weight of the total variation loss.")
@_recipe_option("--confidence", "Weight of the confidence head's loss.")
@_recipe_option("--gamma", "Loss decay within a block: draft position k has weight exp(-(k - 1) / gamma).")
def command(
    *,
    caches: Sequence[Path],
    out: Path,
    quick: bool,
    resume: bool,
    model: str | None,
    device: str,
    threads: int | None,
    save_seconds: float,
    **fields: Any,
) -> int:
    """Train a drafter on a target cache."""
    if threads:
        torch.set_num_threads(threads)
    check_outputs()  # before the processes meet, after which their leader writes
    if fields["steps"] is None and fields["minutes"] is None:
        fields["minutes"] = quick_run.QuickSettings().minutes if quick else _DEFAULT_MINUTES
    group = ProcessGroup.join(torch.device(device))
    progress = TrainingProgress(quiet=not group.is_leader)
    try:
        recipe = None if resume else Recipe(model=model or names.DEMO, **fields)
        if quick:
            if caches or group.world_size > 1:
                problem = "it runs in a single process and captures its own cache"
                raise InvalidRequest("quick", problem=problem, hint="start one process, without --cache")
            caches = [out / quick_run.CACHE_FOLDER]
            # Once training has begun, the capture is complete. Repeating it would fail under another numerics class.
            if not (resume and (out / STATE_FILE).is_file()):
                quick_run.prepare_cache(out, model or names.DEMO, threads, progress.log)
        if not caches:
            problem = "a target cache is required"
            raise InvalidRequest("cache", problem=problem, hint="pass --cache, or --quick to capture one")
        context = setup.RunContext(out, caches, torch.device(device), group, progress.log)
        trainer = setup.start_run(recipe, context) if recipe else setup.resume_run(context, model)
        interrupted = _train_until_signal(trainer, progress, group, save_seconds)
        if group.is_leader:
            _report_result(trainer, progress.log, interrupted=interrupted)
    finally:
        progress.stop()
        group.close()
    return EXIT_INTERRUPTED if interrupted else 0


def _train_until_signal(
    trainer: Trainer, progress: TrainingProgress, group: ProcessGroup, save_interval_s: float
) -> bool:
    """Train, and return whether SIGINT or SIGTERM ended the run early."""
    interrupted = False

    def on_signal(_number: int, _frame: object) -> None:
        nonlocal interrupted
        if interrupted:
            raise KeyboardInterrupt
        interrupted = True
        progress.log("stopping after this step; press Ctrl-C again to exit immediately")
        trainer.stop()

    with on_stop_signals(on_signal):
        if trainer.step == 0 and group.is_leader:
            trainer.save()
        trainer.run(progress.step, save_interval_s=save_interval_s)
    return interrupted


def _report_result(trainer: Trainer, log: Progress, *, interrupted: bool) -> None:
    log(f"{'stopped' if interrupted else 'done'} after {trainer.step} steps: {trainer.out / DRAFTER_FOLDER}")
    if not interrupted:
        stats = trainer.evaluate()
        rates = ", ".join(f"{rate:.2f}" for rate in stats.per_position)
        log(
            f"held out: τ {stats.tau:.2f} greedy over {sum(stats.rounds)} rounds, "
            f"{stats.tau_sampled:.2f} expected at temperature 1; acceptance by position {rates}"
        )
    trainer.samples.report_corrupt(log)


def main(argv: Sequence[str] | None = None) -> int:
    """Return the exit code: 0 on success, 1 on failure, 2 for invalid arguments, 130 if interrupted and saved."""
    try:
        return int(command.run(argv))
    except quick_run.Interrupted as error:
        click.echo(error, err=True)
        return EXIT_INTERRUPTED
    except PacelineError as error:
        return report_error(error)


if __name__ == "__main__":
    raise SystemExit(main())
