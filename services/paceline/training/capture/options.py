"""The command line of ``paceline dataset capture``."""

from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

import click

from paceline.cache.targets.writer import SHARD_BYTES
from paceline.common.config.common import WEIGHTS
from paceline.common.files import output_kinds
from paceline.common.files.outputs import check_output
from paceline.common.files.prompts import PromptFormat
from paceline.common.runtime.programs.arguments import Command, ListOption
from paceline.common.runtime.programs.output_options import OutputPath, check_outputs
from paceline.common.runtime.programs.prompt_options import prompt_format_options
from paceline.common.types.errors import InvalidRequest
from paceline.training.capture.recipe import CaptureRecipe

_DEFAULTS = CaptureRecipe()
_DEFAULT_KV_TOKENS = 98304  # enough for 128 completions of the default length with their prompts
_PREFILL_ONLY_SAMPLES = 4  # with --from-completions, the KV cache holds this many full-length samples


@dataclass(frozen=True, slots=True)
class CaptureOptions:
    model: str
    recipe: CaptureRecipe
    prompts: tuple[Path, ...]
    prompt_format: PromptFormat
    completions: Path
    from_completions: bool  # skips the first phase
    cache: Path | None  # None skips the second phase
    roots: tuple[Path, ...]
    layers: tuple[int, ...]  # empty for the default layers
    min_loss_tokens: int
    shard_bytes: int
    part: int
    num_parts: int
    concurrency: int
    step_tokens: int
    kv_tokens: int
    threads: int | None
    dtype: str
    weights: str
    device: str

    def completions_path(self, part: int) -> Path:
        if self.num_parts == 1:
            return self.completions
        return self.completions.with_stem(f"{self.completions.stem}.{part}-of-{self.num_parts}")


@click.command("paceline dataset capture", cls=Command)
@click.option(
    "--prompts", cls=ListOption, type=Path, metavar="PATH...", help="Files or folders of prompts: JSON, CSV or text."
)
@prompt_format_options
@click.option("--model", default="demo", help="Target model: demo, a folder, a GGUF file or a Hugging Face id.")
@click.option(
    "--out", type=OutputPath(output_kinds.TARGET_CACHE), help="Folder of the target cache to create or extend."
)
@click.option(
    "--root",
    "roots",
    type=OutputPath(output_kinds.TARGET_CACHE),
    multiple=True,
    help="Folder for shards. Repeat it to spread them evenly.",
)
@click.option("--completions", type=Path, help="File that stores the completions.  [default: OUT.answers.jsonl]")
@click.option("--completions-only", is_flag=True, help="Generate the completions, but capture no hidden states.")
@click.option("--from-completions", is_flag=True, help="Capture hidden states for the stored completions only.")
@click.option("--part", default="0/1", metavar="I/N", help="Process every Nth prompt from index I, as one of N jobs.")
@click.option("--seed", default=_DEFAULTS.seed, help="Sampling seed.")
@click.option("--temperature", default=_DEFAULTS.temperature, help="Sampling temperature. 0 means greedy decoding.")
@click.option("--top-p", default=_DEFAULTS.top_p, help="Probability mass kept by nucleus sampling.")
@click.option("--top-k", default=_DEFAULTS.top_k, help="Sample from this many top tokens. 0 means all tokens.")
@click.option("--min-p", default=_DEFAULTS.min_p, help="Minimum token probability, relative to the top token's.")
@click.option("--greedy-share", default=_DEFAULTS.greedy_share, help="Fraction of the prompts to decode greedily.")
@click.option("--samples", default=_DEFAULTS.samples, help="Completions per prompt that is not decoded greedily.")
@click.option("--max-tokens", default=_DEFAULTS.max_tokens, help="Maximum tokens per completion.")
@click.option("--max-length", default=_DEFAULTS.max_length, help="Maximum tokens of prompt and completion together.")
@click.option(
    "--layers",
    metavar="L,...",
    help="Target layers to capture; -1 is the embedding output.  [default: five, spaced as in DeepSpec]",
)
@click.option("--min-loss-tokens", default=1, help="Skip samples with fewer completion tokens than this.")
@click.option("--shard-bytes", default=SHARD_BYTES, help="Shard size in bytes.")
@click.option("--concurrency", default=128, help="Maximum number of running requests.")
@click.option("--step-tokens", default=256, help="Maximum tokens per forward pass.")
@click.option(
    "--kv-tokens",
    type=int,
    help=f"KV cache size in tokens.  [default: {_DEFAULT_KV_TOKENS}; "
    f"with --from-completions, {_PREFILL_ONLY_SAMPLES} times --max-length]",
)
@click.option("--threads", type=int, help="Number of CPU threads.  [default: all]")
@click.option("--dtype", default="bfloat16", help="Data type of the weights and the KV cache.")
@click.option("--weights", help=f"Weight quantisation ({', '.join(WEIGHTS)}). The result counts as a different target.")
@click.option("--device", default="cpu", help="Device to run on: cpu, cuda or cuda:N.")
def command(
    *, out: Path | None, completions: Path | None, completions_only: bool, part: str, **options: Any
) -> CaptureOptions:
    """Generate completions with the target model and record its hidden states, as training data for drafters.

    If the capture is interrupted, run the same command to resume it.
    """
    from_completions = options["from_completions"]
    if not from_completions and not options["prompts"]:
        problem = "a file of prompts is required"
        raise InvalidRequest("prompts", problem=problem, hint="pass --prompts or --from-completions")
    if completions_only and from_completions:
        hint = "omit both to run both phases"
        raise InvalidRequest("completions-only", problem="it cannot be combined with --from-completions", hint=hint)
    if out is not None:
        completions = completions or out.with_name(f"{out.name}.answers.jsonl")
    if completions is None or (out is None and not completions_only):
        problem = "a folder for the cache is required"
        raise InvalidRequest("out", problem=problem, hint="pass --out, or --completions-only with --completions")
    options["part"], options["num_parts"] = _parse_part(part)
    recipe = CaptureRecipe(**{field.name: options.pop(field.name) for field in fields(CaptureRecipe)})
    default_kv_tokens = _PREFILL_ONLY_SAMPLES * recipe.max_length if from_completions else _DEFAULT_KV_TOKENS
    options["kv_tokens"] = options["kv_tokens"] or default_kv_tokens
    options["layers"] = _parse_layers(options["layers"])
    options["weights"] = options["weights"] or ""
    capture = CaptureOptions(recipe=recipe, completions=completions, cache=None if completions_only else out, **options)
    if not completions_only:
        check_outputs()
    if not from_completions and (path := capture.completions_path(capture.part)).exists():
        check_output("--completions", path, output_kinds.COMPLETIONS, capture.prompts)
    return capture


def _parse_part(text: str) -> tuple[int, int]:
    index, _, count = text.partition("/")
    if index.isdecimal() and count.isdecimal() and int(index) < int(count):
        return int(index), int(count)
    raise InvalidRequest("part", expected="I/N with I from 0 to N - 1", got=text)


def _parse_layers(text: str | None) -> tuple[int, ...]:
    try:
        return tuple(int(layer) for layer in text.split(",")) if text else ()
    except ValueError as error:
        raise InvalidRequest("layers", expected="comma-separated layer indices", got=text) from error
