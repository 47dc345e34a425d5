"""The command line of ``paceline adapt``."""

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from paceline.common.files import output_kinds
from paceline.common.files.prompts import AUTO, PromptFormat
from paceline.common.runtime.programs.arguments import Command
from paceline.common.runtime.programs.output_options import OutputPath, check_outputs
from paceline.common.runtime.programs.prompt_options import prompt_format_options

_DEFAULT_MINUTES = 20.0
_MAX_MINUTES = 7 * 24 * 60


@dataclass(frozen=True, slots=True)
class Options:
    model: str
    prompts: tuple[Path, ...] = ()
    prompt_format: PromptFormat = AUTO
    draft_model: str = "auto"
    minutes: float = _DEFAULT_MINUTES
    out: Path | None = None
    device: str = "cpu"
    threads: int | None = None


@click.command("paceline adapt", cls=Command)
@click.argument("prompts", type=click.Path(path_type=Path), nargs=-1)
@prompt_format_options
@click.option("--model", required=True, help="Target model: a folder, a GGUF file or a Hugging Face id.")
@click.option(
    "--draft-model",
    default="auto",
    help="Draft model to start from. `auto` is the one that `serve` would choose if this command had never run.",
)
@click.option(
    "--minutes",
    type=click.FloatRange(0, _MAX_MINUTES, min_open=True),
    default=_DEFAULT_MINUTES,
    help="Time for generating, training and evaluating. Loading the models comes on top.",
)
@click.option(
    "--out",
    type=OutputPath(output_kinds.ADAPTER),
    metavar="FOLDER",
    help="Also write the result to this new folder, for --draft-model on other machines.",
)
@click.option("--device", default="cpu", help="Device that generates and trains: cpu, cuda or cuda:N.")
@click.option("--threads", type=click.IntRange(1, 512), help="Number of CPU threads.  [default: up to all cores]")
def command(**options: Any) -> Options:
    """Fine-tune a draft model on the target's answers to PROMPTS, or to bundled prompts. Needs no cluster.

    PROMPTS are files or folders of JSON, CSV or text files. If the result predicts held-out answers better,
    `paceline serve` uses it from then on. After an interruption, the same command resumes.
    """
    if math.isnan(options["minutes"]):
        raise click.UsageError("--minutes must be a number")
    check_outputs()
    return Options(**options)
