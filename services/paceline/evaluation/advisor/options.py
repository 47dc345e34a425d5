"""The command line of ``paceline advise``. Imports no torch, so that help and usage errors are immediate."""

import math
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click

from paceline.common.config.common import WEIGHTS
from paceline.common.files import output_kinds
from paceline.common.files.prompts import PromptFormat
from paceline.common.runtime.programs.arguments import Command
from paceline.common.runtime.programs.output_options import OutputPath, check_outputs
from paceline.common.runtime.programs.prompt_options import prompt_format_options
from paceline.evaluation.advisor.emit import SYSTEMS
from paceline.local.gpu.cards import CARDS

DEFAULT_LOADS = (1, 8, 32)
DEFAULT_MAX_TOKENS = 400
MAX_STREAMS = 256
MAX_PROMPTS = 2000
_PATH = click.Path(path_type=Path)


@dataclass(frozen=True, slots=True)
class Options:
    prompts: Path | None
    prompt_format: PromptFormat
    model: str
    weights: str | None
    draft_models: tuple[str, ...]
    checkpoints: tuple[str, ...]
    suggest: bool | None
    audit: Path | None
    tenant: str | None
    since: str | None
    limit: int
    max_tokens: int | None
    temperature: float | None
    streams: tuple[int, ...]
    hourly_price: float | None
    gpu: str | None
    tensor_parallel_size: int
    verifiers: int
    gpu_report: Path | None
    device: str
    threads: int | None
    json_file: Path | None
    html_file: Path | None
    emit: str | None
    resume: bool
    confirm: bool

    def __post_init__(self) -> None:
        on_gpu = self.gpu is not None or self.gpu_report is not None
        sets_sampling = self.max_tokens is not None or self.temperature is not None
        has_fleet = self.tensor_parallel_size > 1 or self.verifiers > 1
        conflicts = {
            "give either PROMPTS or --audit": (self.prompts is None) == (self.audit is None),
            "--tenant and --since require --audit": self.audit is None and bool(self.tenant or self.since),
            "--max-tokens and --temperature do not apply to audited answers": self.audit is not None and sets_sampling,
            "give either --gpu or --gpu-report": self.gpu is not None and self.gpu_report is not None,
            "--tensor-parallel-size and --verifiers require --gpu": has_fleet and self.gpu is None,
            "--weights applies to CPUs only, so not with --gpu or --gpu-report": on_gpu and self.weights is not None,
            "--device needs --gpu or --gpu-report, because steps are timed only on a CPU": (
                self.device != "cpu" and not on_gpu
            ),
            "--hourly-price must be a finite number": not math.isfinite(self.hourly_price or 0),
        }
        for message, applies in conflicts.items():
            if applies:
                raise click.UsageError(message)


@click.command("paceline advise", cls=Command)
@click.argument("prompts", type=_PATH, required=False)
@prompt_format_options
@click.option("--model", default="demo", help="Target model: demo, a folder, a GGUF file or a Hugging Face id.")
@click.option("--weights", type=click.Choice(WEIGHTS), help="Quantise the target's weights.")
@click.option("--draft-model", "draft_models", multiple=True, help="Draft model to evaluate, or `self`. Repeatable.")
@click.option(
    "--drafter-checkpoint",
    "checkpoints",
    multiple=True,
    metavar="FOLDER",
    help="Hidden-state drafter to evaluate. Repeatable.",
)
@click.option(
    "--suggest/--no-suggest",
    default=None,
    help="Also evaluate `self` and the catalogue's draft models, downloading them.  [default: if no drafter is given]",
)
@click.option("--audit", type=_PATH, metavar="FOLDER", help="Take prompts and answers from an audit log.")
@click.option("--tenant", help="Filter the audit log by tenant.")
@click.option("--since", metavar="TIME", help="Filter the audit log by time, such as 2h or an ISO 8601 date.")
@click.option("--limit", type=click.IntRange(1, MAX_PROMPTS), default=40, help="Number of prompts to sample.")
@click.option(
    "--max-tokens", type=click.IntRange(2, 32768), help=f"Maximum tokens per answer.  [default: {DEFAULT_MAX_TOKENS}]"
)
@click.option("--temperature", type=float, help="Sampling temperature; 0 is greedy.  [default: the model's own]")
@click.option(
    "--streams",
    type=click.IntRange(1, MAX_STREAMS),
    multiple=True,
    default=DEFAULT_LOADS,
    help="Number of concurrent requests to predict for. Repeatable; the recommendation is for the first.",
)
@click.option(
    "--hourly-price",
    type=click.FloatRange(0, min_open=True),
    help="Price of the machine per hour.  [default: costs are in machine-hours]",
)
@click.option("--gpu", type=click.Choice(list(CARDS)), help="Estimate the step times on this kind of GPU.")
@click.option(
    "--tensor-parallel-size", type=click.IntRange(1, 8), default=1, help="With --gpu: the GPUs of each verifier."
)
@click.option(
    "--verifiers",
    type=click.IntRange(1, 8),
    default=1,
    help="With --gpu: the verifiers that could share a draft GPU. Each has --streams requests.",
)
@click.option("--gpu-report", type=_PATH, metavar="FILE", help="Read step times from the report of `make gpu`.")
@click.option("--device", default="cpu", help="Device that generates and scores the answers: cpu, cuda or cuda:N.")
@click.option("--threads", type=click.IntRange(1, 512), help="Number of CPU threads.  [default: all cores]")
@click.option(
    "--json",
    "json_file",
    type=OutputPath(output_kinds.ADVICE_REPORT),
    metavar="FILE",
    help="Write the results to FILE as JSON.",
)
@click.option(
    "--html",
    "html_file",
    type=OutputPath(output_kinds.ADVICE_PAGE),
    metavar="FILE",
    help="Write a report with plots to FILE.",
)
@click.option(
    "--emit",
    type=click.Choice(SYSTEMS),
    help="Print the recommendation as that system's settings. The tables then go to stderr.",
)
@click.option("--resume/--no-resume", default=True, help="Save answers and scores for a week, and reuse saved ones.")
@click.option(
    "--confirm/--no-confirm",
    default=True,
    help="Run the best candidates on local clusters, in turns with plain decoding. Not done for a GPU.",
)
def command(**options: Any) -> Options:
    """Find what speculative decoding gains on PROMPTS, and recommend a drafter. Needs no running cluster.

    PROMPTS is a file or a folder of JSON, CSV or text files. Each file of a folder is a kind of prompt, as is each
    category of a single file. The target answers them once, and every candidate is scored against those answers.
    The best are then run. N-gram lookup is always a candidate.
    """
    check_outputs(options["prompts"], options["gpu_report"])
    return Options(**options)
