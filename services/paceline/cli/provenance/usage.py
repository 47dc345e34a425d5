"""``paceline usage``."""

import json
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from decimal import Decimal
from pathlib import Path
from typing import Any

import click

from paceline.cli.provenance import render
from paceline.common.config.loading import load
from paceline.common.config.prices import PriceList
from paceline.common.terminal.errors import BadInput, Failure, handle_cli_errors
from paceline.common.terminal.spreadsheet import csv_text
from paceline.common.terminal.table import table
from paceline.router.audit.anchors import anchor_folder
from paceline.router.audit.filters import parse_since, request_filter
from paceline.router.audit.losses import Loss, find_losses
from paceline.router.audit.records import Record
from paceline.router.audit.usage import COUNTS, ResponseUsage, UsageCaveats, read_usage

DIMENSIONS: Mapping[str, Callable[[Record], str]] = {
    "tenant": lambda request: request["tenant"],
    "model": lambda request: request["model"],
    "query_type": lambda request: request["domain"],
    "prompt_version": lambda request: request["prompt_version"],
    "purpose": lambda request: request.get("purpose", ""),
    "route": lambda request: request.get("route", {}).get("alias", ""),
    "day": lambda request: render.format_time(request["time"])[:10],
    "month": lambda request: render.format_time(request["time"])[:7],
}
_ALWAYS_SHOWN = ("responses", "input_tokens", "output_tokens")

ModelCounts = defaultdict[str, Counter[str]]  # kept by model, because prices differ
Row = dict[str, Any]


@click.command("usage")
@render.folder_option
@render.anchors_option
@render.since_option
@click.option("--until", metavar="TIME", help="Only include requests before this time, written like --since.")
@render.tenant_option
@click.option(
    "--by",
    multiple=True,
    metavar="NAME,...",
    help=f"Group by any of {', '.join(DIMENSIONS)}. [default: tenant,model]",
)
@click.option("--prices", "prices_file", metavar="FILE", help="YAML file with each model's prices per million tokens.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
@click.option("--csv", "as_csv", is_flag=True, help="Print CSV, without a total row.")
@handle_cli_errors
def command(
    *,
    folder: Path,
    anchors: str | None,
    since: str | None,
    until: str | None,
    tenant: str | None,
    by: tuple[str, ...],
    prices_file: str | None,
    as_json: bool,
    as_csv: bool,
) -> None:
    """Report tokens and cost from the audit log. Exits 1 if records of the period are lost or fail verification."""
    if as_json and as_csv:
        raise BadInput("choose one of --json and --csv")
    dimensions = _parse_dimensions(by)
    prices = load(PriceList, prices_file, option="--prices") if prices_file else None
    start, end = parse_since(since), parse_since(until, "--until") if until else math.inf
    if end <= start:
        raise BadInput("--until must be later than --since")
    caveats, selected = UsageCaveats(), request_filter(start, tenant)
    responses = read_usage(
        folder,
        lambda request: selected(request) and request["time"] < end,
        render.log_search(anchors, start),
        caveats,
    )
    groups, overall = _group(responses, dimensions)
    rows = [dict(zip(dimensions, key, strict=True)) | _totals(groups[key], prices) for key in sorted(groups)]
    total = _totals(overall, prices)
    losses = find_losses(folder, anchor_folder(folder, anchors), start)
    losses = [loss for loss in losses if loss.affects(end, caveats.unfinished)]
    if not (since or until):  # then the period is the one that the log retains
        losses = _without_expired(losses)
    if as_json:
        report = {"currency": prices and prices.currency, "rows": rows, "total": total}
        click.echo(json.dumps(report | {"complete": not (losses or caveats.findings)}, default=float))
    elif as_csv:
        click.echo(csv_text([[*dimensions, *total], *(list(row.values()) for row in rows)]), nl=False)
    else:
        click.echo(_table(dimensions, rows, total, prices))
    _warn_about(caveats, sorted(overall.keys() - prices.models.keys()) if prices else [])
    render.warn_of_losses(losses)
    render.require_verified([sorted(caveats.findings)])
    if losses:
        remedy = "choose a period without these times, or restore the files; pass --anchors if they are kept elsewhere"
        raise Failure(f"the totals may be too low, because records of this period may be lost; {remedy}")


def _without_expired(losses: Sequence[Loss]) -> list[Loss]:
    if ends := [loss.end for loss in losses if loss.expired]:
        render.warn(f"retention has deleted records up to {render.format_time(max(ends))}, which are not counted")
    return [loss for loss in losses if not loss.expired]


def _parse_dimensions(by: Sequence[str]) -> list[str]:
    names = [name.strip().replace("-", "_") for name in ",".join(by or ("tenant", "model")).split(",")]
    for name in names:
        if name not in DIMENSIONS:
            raise BadInput(f"--by: expected any of {', '.join(DIMENSIONS)}, got {name!r}")
    return list(dict.fromkeys(names))


def _group(
    responses: Iterable[ResponseUsage], dimensions: Sequence[str]
) -> tuple[dict[tuple[str, ...], ModelCounts], ModelCounts]:
    """Return the counts of each group, and of all together."""
    groups: dict[tuple[str, ...], ModelCounts] = defaultdict(lambda: defaultdict(Counter))
    overall: ModelCounts = defaultdict(Counter)
    for usage in responses:
        key = tuple(DIMENSIONS[name](usage.request) for name in dimensions)
        for counts in (groups[key], overall):
            counts[usage.request["model"]].update(usage.counts)
    return groups, overall


def _totals(by_model: ModelCounts, prices: PriceList | None) -> Row:
    """A cost that would leave out a model is None rather than too low."""
    totals: Row = {name: sum(counts[name] for counts in by_model.values()) for name in COUNTS}
    if prices is None:
        return totals
    if not by_model.keys() <= prices.models.keys():
        return totals | {"cost": None}
    costs = (prices.models[model].cost(counts) for model, counts in by_model.items())
    return totals | {"cost": sum(costs, Decimal(0))}


def _table(dimensions: Sequence[str], rows: Sequence[Row], total: Row, prices: PriceList | None) -> str:
    counts = [name for name in COUNTS if name in _ALWAYS_SHOWN or total[name]]
    lines = [[name.replace("_", " ") for name in (*dimensions, *counts)]]
    if prices is not None:
        lines[0].append(f"cost ({prices.currency})")
    for row in (*rows, dict.fromkeys(dimensions, " ") | {dimensions[0]: "total"} | total):
        lines.append([*(row[name] or "-" for name in dimensions), *(f"{row[name]:,}" for name in counts)])
        if prices is not None:
            lines[-1].append("unknown" if row["cost"] is None else f"{row['cost']:,.6f}")
    return table(lines)


def _warn_about(caveats: UsageCaveats, unpriced_models: Sequence[str]) -> None:
    if unpriced_models:
        render.warn(f"no price for {', '.join(unpriced_models)}, so costs that include them are left empty")
    if caveats.num_unknown_prompts:
        render.warn(f"the input tokens of {caveats.num_unknown_prompts} responses were not logged and count as 0")
    for message in sorted(caveats.warnings | caveats.findings):
        render.warn(message)
