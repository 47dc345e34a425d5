"""``paceline simulate``."""

from __future__ import annotations

import asyncio
import importlib
import json
import math
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import click
import yaml
from paceline_client import AsyncClient

from paceline.cli.asking import read_prompts
from paceline.cli.errors import Failure, require, told
from paceline.cli.terminal.progress import showing
from paceline.cli.terminal.table import table
from paceline.runtime.config import field_help, load
from paceline.scaling.settings import Profile
from paceline.simulator.measuring import measure
from paceline.simulator.questions import WhatIf, helm_values
from paceline.simulator.simulation import Simulated, simulate

COLUMNS = {
    "attainment_%": "met %",
    "ttft_p50_ms": "TTFT p50",
    "ttft_p95_ms": "p95",
    "itl_p50_ms": "ITL p50",
    "itl_p95_ms": "p95",
    "goodput_tokens_per_s": "goodput/s",
    "verify_budget_%": "accepted %",
    "bubbles_%": "bubbles %",
    "gpu_hours": "GPU-h",
    "cost_per_million_tokens": "cost/Mtok",
}
_PATH = click.Path(path_type=Path)


@click.command("simulate", epilog=f"\b\nFields of a question:\n{field_help(WhatIf)}")
@click.argument("question", required=False, metavar="[QUESTION.yaml]")
@click.option("--set", "overrides", metavar="KEY=VALUE", multiple=True, help="One field, dotted; repeatable.")
@click.option("--explain", is_flag=True, help="Print the autoscaler's decisions, of the chosen variant.")
@click.option("--plots", type=_PATH, metavar="FOLDER", help="Draw the variants, and the chosen one over time.")
@click.option("--values", type=_PATH, metavar="FILE", help="Write the chart's values for the chosen variant.")
@click.option("--json", "as_json", is_flag=True, help="Print all figures as JSON; null is never.")
@click.option("--measure", "prompts", type=_PATH, metavar="PROMPTS", help="Instead, print a running cluster's profile.")
@click.option("--address", help="Of that cluster. [default: $PACELINE_ADDRESS, or this machine's]")
@told
def command(
    *, question: str | None, overrides: tuple[str, ...], explain: bool, plots: Path | None, values: Path | None,
    as_json: bool, prompts: Path | None, address: str | None,
) -> None:  # fmt: skip
    """Replay requests on a simulated cluster: what would they see, and what would it cost?

    Of the variants of a sweep, the cheapest that meets the targets is chosen. Latencies are in milliseconds. Ctrl-C
    prints the variants that are done.
    """
    asked = load(WhatIf, question, overrides, option="QUESTION")
    if prompts is not None:
        texts = [turns[0] for domain in read_prompts(prompts).values() for turns in domain]
        click.echo("measuring: 30 answers, alone and together", err=True)
        profile = asyncio.run(_measured(address, texts, max(2, asked.profile.k)))
        click.echo(
            yaml.safe_dump({"profile": profile.model_dump(mode="json", exclude_unset=True)}, default_flow_style=None),
            nl=False,
        )
        return
    if plots is not None:
        require("matplotlib", extra="eval")
    answers = _answers(asked, _print_json if as_json else _print_table)
    chosen = asked.cheapest(answers)
    shown = chosen or max(answers, key=lambda name: answers[name].figures()["attainment_%"])
    for moment, decision in answers[shown].decisions if explain else ():
        click.echo(f"{moment:6.0f} s  {decision}", err=as_json)
    for path in importlib.import_module("paceline.simulator.plots").draw(answers, shown, plots) if plots else ():
        click.echo(f"drawn: {path}", err=True)
    click.echo(f"the cheapest in which {asked.attainment:g} % meet the targets: {chosen or 'none'}", err=True)
    if values is not None:
        if chosen is None:
            raise Failure(f"{values} is not written; sweep over more workers, or lower `attainment`")
        values.write_text(yaml.safe_dump(helm_values(answers[chosen].scenario), default_flow_style=None))


async def _measured(address: str | None, prompts: list[str], k: int) -> Profile:
    async with AsyncClient(address) as client:
        return await measure(client, prompts, k=k)


def _answers(asked: WhatIf, tell: Callable[[Mapping[str, Simulated]], None]) -> dict[str, Simulated]:
    variants, answers = dict(asked.variants()), dict[str, Simulated]()
    try:
        with showing() as show:

            def progress(name: str, share: float) -> None:
                show(name, int(100 * (len(answers) + share)), 100 * len(variants))

            for name, scenario in variants.items():
                answers[name] = simulate(scenario, progress=partial(progress, name))
    finally:
        if answers:
            tell(answers)
    return answers


def _print_table(answers: Mapping[str, Simulated]) -> None:
    rows = [["", *COLUMNS.values()]]
    for name, answer in answers.items():
        figures = map(answer.figures().__getitem__, COLUMNS)
        rows.append([name, *("never" if math.isinf(x) else f"{x:.0f}" if x >= 100 else f"{x:.3g}" for x in figures)])
    click.echo(table(rows))


def _print_json(answers: Mapping[str, Simulated]) -> None:
    finite = {
        name: {key: x if math.isfinite(x) else None for key, x in each.figures().items()}
        for name, each in answers.items()
    }
    click.echo(json.dumps(finite, indent=2))
