"""``paceline eval``."""

from __future__ import annotations

import asyncio
import importlib.util
import json
import sys
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Literal, cast

import click
from paceline_client import AsyncClient, Model, Speculation

from paceline.cli.errors import INTERRUPTED, BadInput, handle_cli_errors
from paceline.cli.evaluation.report import PLAIN, Case, Evaluation
from paceline.cli.ingress_tls import IngressTls, tls_options
from paceline.cli.options import MAX_CONCURRENCY, address_option, api_key_option, model_option
from paceline.cli.prompts import ConversationResult, PromptOptions, run_conversation
from paceline.cli.streaming import parse_speculation
from paceline.cli.terminal.progress import Step, count_progress
from paceline.cli.terminal.table import printable
from paceline.files.prompts import PromptFormat, load_prompts
from paceline.runtime.prompt_options import prompt_format_options
from paceline.types.errors import InvalidRequest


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
    help="Drafter to evaluate. Repeatable. [default: all of the model's drafters]",
)
@click.option("--limit", type=click.IntRange(0), default=40, help="Maximum prompts per file; 0 for all. [default: 40]")
@click.option("--turns", type=click.IntRange(1), default=1, help="Maximum turns per conversation. [default: 1]")
@click.option("--max-tokens", type=click.IntRange(1), default=128, help="Maximum tokens per completion. [default: 128]")
@click.option(
    "--speculation", default="7", metavar="K|auto", help="Draft length: K tokens per round, or adaptive. [default: 7]"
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
    "--json", "json_file", type=click.Path(path_type=Path), metavar="FILE", help="Write all results to FILE as JSON."
)
@click.option(
    "--plots",
    type=click.Path(path_type=Path),
    metavar="FOLDER",
    help="Write PNG plots of acceptance by draft position to FOLDER.",
)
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
    speculation: str,
    temperature: float,
    verification_mode: str,
    concurrency: int,
    markdown: bool,
    json_file: Path | None,
    plots: Path | None,
) -> None:
    """Evaluate a running cluster's drafters on PROMPTS, a file or a folder of JSON, CSV or text files.

    Each file of a folder is a domain, as is each category of a single file. Each prompt runs without speculation, then
    with each drafter. Ctrl-C stops early and reports on the prompts that have finished.
    """
    if plots is not None:
        _require_plotting()
    mode = cast(Literal["agreement", "rejection"], verification_mode)
    options = PromptOptions(max_tokens, temperature, mode, turns, model)
    if speculation == "off":
        raise InvalidRequest("--speculation", expected="auto or a whole number K", got=speculation)
    parse_speculation(speculation, "")  # validates the value
    evaluation = Evaluation(speculation=speculation, concurrency=concurrency, options=options)
    by_file = prompts.is_dir()
    evaluation.prompts = [
        Case(prompt.source if by_file else prompt.label, prompt)
        for prompt in load_prompts(prompts, prompt_format, limit=limit)
    ]
    interrupted = False
    try:
        asyncio.run(_run(evaluation, address, api_key, tls, drafters))
    except KeyboardInterrupt:
        interrupted = True
    except ExceptionGroup as failed:
        raise failed.exceptions[0] from None  # report the first failed request
    if not evaluation.complete:
        raise KeyboardInterrupt
    click.echo(printable(evaluation.text(markdown=markdown), "\n"))
    if json_file is not None:
        json_file.write_text(json.dumps(evaluation.record(), ensure_ascii=False, indent=1) + "\n", encoding="utf-8")
    if plots is not None:
        from paceline.cli.evaluation.plots import draw  # noqa: PLC0415  # matplotlib takes a second, and is optional

        for path in draw(evaluation, plots):
            click.echo(path, err=True)
    if interrupted:
        sys.exit(INTERRUPTED)


def _require_plotting() -> None:
    if importlib.util.find_spec("matplotlib") is None:
        raise BadInput("--plots requires matplotlib; in the Paceline checkout, run pip install '.[eval]'")


async def _run(
    evaluation: Evaluation, address: str | None, api_key: str | None, tls: IngressTls, drafters: Sequence[str]
) -> None:
    async with AsyncClient(address, api_key=api_key, credentials=tls.credentials) as client:
        model = _model(await client.models(), evaluation.options.model)
        unknown = [name for name in drafters if name not in model.drafters]
        if unknown or not model.drafters:
            offered = ", ".join(model.drafters) or "none available"
            raise InvalidRequest("--drafter", expected=f"drafters of {model.id} ({offered})", got=", ".join(unknown))
        evaluation.begin(model, tuple(dict.fromkeys(drafters)) or model.drafters)
        slots = asyncio.Semaphore(evaluation.concurrency)
        with count_progress("completions", len(evaluation.prompts) * len(evaluation.variants)) as step:
            async with asyncio.TaskGroup() as group:
                for index, case in enumerate(evaluation.prompts):
                    await slots.acquire()
                    group.create_task(_run_prompt(client, evaluation, case, index, step)).add_done_callback(
                        lambda _: slots.release()
                    )


async def _run_prompt(client: AsyncClient, evaluation: Evaluation, case: Case, index: int, step: Step) -> None:
    """Run all variants of one prompt back to back, so that machine noise affects them equally."""
    options = replace(evaluation.options, seed=index)  # requests in one batch should not share sampling noise
    results: dict[str, ConversationResult] = {}
    for variant in evaluation.variants:
        speculation = Speculation("off") if variant == PLAIN else parse_speculation(evaluation.speculation, variant)
        # All variants produce the same text, so drafting from an earlier one would inflate acceptance.
        speculation = replace(speculation, continuations=variant == "continuation")
        results[variant] = await run_conversation(client, case.prompt, speculation, options)
        step()
    case.results = results


def _model(models: Sequence[Model], wanted: str) -> Model:
    found = [model for model in models if wanted in {"", model.id}]
    if len(found) != 1:
        names = ", ".join(model.id for model in models) or "none"
        raise InvalidRequest("--model", expected=f"one of {names}", got=wanted or "no name")
    return found[0]
