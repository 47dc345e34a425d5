"""``paceline eval``."""

import asyncio
import importlib.util
import math
import sys
from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import Any, Literal, cast

import click
from paceline_client import AsyncClient, Model, Speculation

from paceline.cli.common.ingress_tls import IngressTls, tls_options
from paceline.cli.common.options import MAX_CONCURRENCY, address_option, api_key_option, model_option
from paceline.cli.common.streaming import parse_speculation
from paceline.common.files import output_kinds
from paceline.common.files.prompts import PromptFormat, load_prompts
from paceline.common.runtime.programs.output_options import OutputPath, check_outputs
from paceline.common.runtime.programs.prompt_options import prompt_format_options
from paceline.common.terminal.errors import INTERRUPTED, BadInput, Failure, Regression, handle_cli_errors
from paceline.common.terminal.progress import Step, count_progress
from paceline.common.terminal.table import printable
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.requests import EVALUATION, PURPOSE
from paceline.evaluation.baseline import Report, check_comparable, check_drafters, load_baseline
from paceline.evaluation.conversations import ConversationResult, PromptOptions, run_conversation
from paceline.evaluation.gate import Comparison, Tolerances, compare
from paceline.evaluation.grading import Grader, Scores, load_answered_prompts, uses_references
from paceline.evaluation.report import DEFAULT, PLAIN, Case, Evaluation
from paceline.evaluation.report_file import write_report
from paceline.evaluation.report_text import render
from paceline.evaluation.turns import batches, cache_salts, take_turns

_DEFAULTS = Tolerances()


def _tolerance_option(name: str, description: str) -> Callable[[Callable[..., None]], Callable[..., None]]:
    default = getattr(_DEFAULTS, name)
    return click.option(
        f"--max-{name}-drop",
        type=click.FloatRange(0, 1),
        metavar="FRACTION",
        help=f"{description} [default: {'not checked' if default is None else default}]",
    )


@click.command("eval")
@click.argument("prompts", type=click.Path(path_type=Path))
@prompt_format_options
@address_option
@api_key_option
@tls_options
@model_option
@click.option(
    "--drafter",
    "drafters",
    multiple=True,
    help="Drafter to evaluate. Repeatable. [default: the baseline's, or else `default`, which names none]",
)
@click.option("--limit", type=click.IntRange(0), default=40, help="Maximum prompts per file; 0 for all. [default: 40]")
@click.option("--turns", type=click.IntRange(1), default=1, help="Maximum turns per conversation. [default: 1]")
@click.option("--max-tokens", type=click.IntRange(1), default=128, help="Maximum tokens per completion. [default: 128]")
@click.option(
    "--speculation",
    metavar="K|auto",
    help="Draft length: K tokens per round, or adaptive. [default: the baseline's, or else auto]",
)
@click.option("--temperature", type=float, default=0.0, help="Sampling temperature; 0 is greedy. [default: 0]")
@click.option(
    "--verification-mode",
    type=click.Choice(["agreement", "rejection"]),
    default="agreement",
    help="Rule for accepting draft tokens. [default: agreement]",
)
@click.option(
    "--concurrency",
    type=click.IntRange(1, MAX_CONCURRENCY),
    default=1,
    help="Number of concurrent requests. [default: 1]",
)
@click.option("--markdown", is_flag=True, help="Print tables as Markdown.")
@click.option(
    "--json",
    "json_file",
    type=OutputPath(output_kinds.EVALUATION_REPORT),
    metavar="FILE",
    help="Write all results to FILE as JSON.",
)
@click.option(
    "--plots",
    type=OutputPath(output_kinds.EVALUATION_PLOTS),
    metavar="FOLDER",
    help="Write PNG plots of acceptance by draft position to FOLDER.",
)
@click.option(
    "--scorer",
    metavar="NAME",
    help="Score the answers: exact, numeric, json-schema, or your own as module:function or file.py:function.",
)
@click.option(
    "--answers",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Reference answers, one for each prompt in order. [default: those in PROMPTS]",
)
@click.option(
    "--answer-field",
    metavar="NAME",
    help="Field or column that holds the reference, in --answers or else in PROMPTS. [default: detected]",
)
@click.option("--schema", type=click.Path(path_type=Path), metavar="FILE", help="Schema for --scorer json-schema.")
@click.option(
    "--baseline",
    "baseline_file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Compare with FILE, the --json report of an earlier run; exit 3 on a regression.",
)
@_tolerance_option("score", "Largest absolute drop in the mean score, which is from 0 to 1, beyond noise.")
@_tolerance_option("acceptance", "Largest relative drop in acceptance rate, τ and tokens per step.")
@_tolerance_option("speedup", "Largest relative drop in the speed-up over plain decoding, beyond noise.")
@_tolerance_option("throughput", "Largest relative drop in tokens per second; for runs on the same idle machine.")
@handle_cli_errors
def command(
    prompts: Path,
    *,
    prompt_format: PromptFormat,
    address: str | None,
    api_key: str | None,
    tls: IngressTls,
    model: str,
    drafters: tuple[str, ...],
    limit: int,
    turns: int,
    max_tokens: int,
    speculation: str | None,
    temperature: float,
    verification_mode: str,
    concurrency: int,
    markdown: bool,
    json_file: Path | None,
    plots: Path | None,
    scorer: str | None,
    answers: Path | None,
    answer_field: str | None,
    schema: Path | None,
    baseline_file: Path | None,
    **max_drops: float | None,
) -> None:
    """Measure a running cluster's speed-up on PROMPTS, a file or a folder of JSON, CSV or text files.

    Each file of a folder is a domain, as is each category of a single file. Each prompt runs with and without
    speculation, in turns. Ctrl-C stops early and reports on the prompts that have finished.

    With --baseline, exits 3 if the task score or the speed-up has regressed.
    """
    if plots is not None:
        _require_plotting()
    mode = cast(Literal["agreement", "rejection"], verification_mode)
    options = PromptOptions(max_tokens, temperature, mode, turns, model)
    baseline = None if baseline_file is None else load_baseline(baseline_file)
    if speculation is None:
        speculation = "auto" if baseline is None else baseline.speculation
    if speculation == "off":
        raise InvalidRequest("--speculation", expected="auto or a whole number K", got=speculation)
    parse_speculation(speculation, "")  # validates the value
    evaluation = Evaluation(speculation=speculation, concurrency=concurrency, options=options)
    tolerances = _tolerances(baseline_file, max_drops)
    if scorer is None and (answers is not None or answer_field or schema is not None):
        raise BadInput("--answers, --answer-field and --schema require --scorer")
    check_outputs(prompts, answers, schema)
    prompt_format = replace(prompt_format, answer_field=answer_field or "", scored=uses_references(scorer))
    evaluation.prompts = _load_cases(prompts, prompt_format, answers, limit)
    grader = None if scorer is None else Grader(scorer, schema, evaluation)
    if baseline is not None and baseline_file is not None:
        check_comparable(baseline, baseline_file, evaluation, grader)

    connect = partial(AsyncClient, address, api_key=api_key, credentials=tls.credentials)
    interrupted = _run_until_interrupted(_run(evaluation, connect, drafters, baseline))
    if not evaluation.complete:
        raise KeyboardInterrupt
    click.echo(printable(render(evaluation, markdown=markdown), "\n"))
    record = evaluation.record()
    scores = None if grader is None else grader.grade()
    record["scores"] = _show(scores, markdown=markdown)
    comparison = None if baseline is None else compare(baseline, Report.model_validate(record), tolerances)
    record["gate"] = _show(comparison, markdown=markdown)
    if json_file is not None:
        written = write_report(record, json_file, baseline_file, passed=comparison is not None and comparison.passed)
        if written != json_file:
            click.echo(printable(f"the baseline is unchanged; this run's report is {written}"), err=True)
    if plots is not None:
        _draw(evaluation, plots)
    _exit_unless_passed(scores, comparison, interrupted=interrupted)


def _tolerances(baseline_file: Path | None, max_drops: Mapping[str, float | None]) -> Tolerances:
    drops = {field.name: max_drops[f"max_{field.name}_drop"] for field in fields(Tolerances)}
    given = {name: drop for name, drop in drops.items() if drop is not None}
    for name, drop in given.items():
        if baseline_file is None:
            raise BadInput(f"--max-{name}-drop requires --baseline")
        if math.isnan(drop):  # click's range lets it through
            raise InvalidRequest(f"--max-{name}-drop", expected="a number from 0 to 1", got=drop)
    return Tolerances(**given)


def _load_cases(path: Path, prompt_format: PromptFormat, answers: Path | None, limit: int) -> list[Case]:
    if answers is None:
        prompts = load_prompts(path, prompt_format, limit=limit)
    else:
        prompts = load_answered_prompts(path, prompt_format, answers, limit=limit)
    by_file = path.is_dir()
    return [Case(prompt.source if by_file else prompt.label, prompt) for prompt in prompts]


def _run_until_interrupted(run: Coroutine[None, None, None]) -> bool:
    """Return whether Ctrl-C ended the run. A failed request raises, so that it cannot count towards any figure."""
    try:
        asyncio.run(run)
    except KeyboardInterrupt:
        return True
    return False


def _show(section: Scores | Comparison | None, *, markdown: bool) -> dict[str, Any] | None:
    """Print an optional section of the report, and return its JSON."""
    if section is None:
        return None
    click.echo(printable(f"\n{section.text(markdown=markdown)}", "\n"))
    return section.record()


def _draw(evaluation: Evaluation, folder: Path) -> None:
    from paceline.evaluation.plots import draw  # noqa: PLC0415  # matplotlib takes a second, and is optional

    for path in draw(evaluation, folder):
        click.echo(path, err=True)


def _exit_unless_passed(scores: Scores | None, comparison: Comparison | None, *, interrupted: bool) -> None:
    if interrupted:
        sys.exit(INTERRUPTED)
    if scores is not None and scores.errors:
        raise Failure(f"the scorer failed on {len(scores.errors)} answers, which score 0; first on {scores.errors[0]}")
    if comparison is not None and not comparison.passed:
        names = ", ".join(f"{check.variant} {check.metric}" for check in comparison.regressions)
        raise Regression(f"worse than the baseline: {names}")


def _require_plotting() -> None:
    if importlib.util.find_spec("matplotlib") is None:
        raise BadInput("--plots requires matplotlib; in the Paceline checkout, run pip install '.[eval]'")


async def _run(
    evaluation: Evaluation, connect: Callable[[], AsyncClient], drafters: Sequence[str], baseline: Report | None
) -> None:
    async with connect() as client:
        model = _model(await client.models(), evaluation.options.model)
        offered = (DEFAULT, *model.drafters)
        unknown = [name for name in drafters if name not in offered]
        if unknown or not model.drafters:
            names = ", ".join(model.drafters) or "none available"
            raise InvalidRequest("--drafter", expected=f"drafters of {model.id} ({names})", got=", ".join(unknown))
        if baseline is not None:
            check_drafters(baseline, offered, drafters)
        evaluation.begin(model, tuple(dict.fromkeys(drafters or (baseline.drafters if baseline else [DEFAULT]))))
        with count_progress("completions", len(evaluation.prompts) * len(evaluation.variants)) as step:
            await _run_prompts(client, evaluation, step)


async def _run_prompts(client: AsyncClient, evaluation: Evaluation, step: Step) -> None:
    cases = evaluation.prompts
    salts = cache_salts((case.prompt.system, case.prompt.turns[0]) for case in cases)

    async def run_prompt(variant: str, index: int) -> ConversationResult:
        options = replace(evaluation.options, seed=index)  # requests in one batch should not share sampling noise
        drafter = "" if variant == DEFAULT else variant
        speculation = Speculation("off") if variant == PLAIN else parse_speculation(evaluation.speculation, drafter)
        labels = {"cache_salt": f"{salts[index]}-{variant}", "baggage": {PURPOSE: EVALUATION}}
        result = await run_conversation(client, cases[index].prompt, speculation, options, **labels)
        step()
        return result

    ways = {variant: partial(run_prompt, variant) for variant in evaluation.variants}
    for batch in batches(len(cases), evaluation.concurrency):
        results = await take_turns(ways, batch, evaluation.concurrency)
        for position, index in enumerate(batch):
            cases[index].results = {variant: found[position] for variant, found in results.items()}


def _model(models: Sequence[Model], wanted: str) -> Model:
    """Without a name, select what the router does: its default route, or else its only model."""
    if wanted:
        found = [model for model in models if model.id == wanted]
    else:
        found = [model for model in models if model.is_default_route]
        found = found or [model for model in models if not model.routes_to]
    if len(found) != 1:
        names = ", ".join(model.id for model in models) or "none"
        raise InvalidRequest("--model", expected=f"one of {names}", got=wanted or None)
    return found[0]
