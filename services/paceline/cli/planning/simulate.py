"""``paceline simulate``."""

import asyncio
import importlib
import json
import math
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from pathlib import Path

import click
import yaml
from paceline_client import AsyncClient

from paceline.autoscaler.capacity_simulator.profiling import NUM_PROMPTS, measure
from paceline.autoscaler.capacity_simulator.simulation import SimulationResult, simulate
from paceline.autoscaler.capacity_simulator.sweep import Sweep, helm_values
from paceline.autoscaler.planning.settings import Profile
from paceline.cli.common.ingress_tls import IngressTls, tls_options
from paceline.common.config.loading import field_help, load
from paceline.common.files import output_kinds
from paceline.common.files.outputs import signed_yaml, write_output
from paceline.common.files.prompts import Prompt, PromptFormat, read_prompts
from paceline.common.files.traces import Trace, TraceFormat, read_trace
from paceline.common.runtime.programs.output_options import OutputPath, check_outputs
from paceline.common.runtime.programs.prompt_options import prompt_format_options
from paceline.common.terminal.errors import Failure, handle_cli_errors, require
from paceline.common.terminal.progress import percent_progress
from paceline.common.terminal.table import table

COLUMNS = {
    "attainment_%": "met %",
    "best_possible_%": "possible %",
    "refused_%": "refused %",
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


@click.command("simulate", epilog=f"\b\nKeys of the scenario file:\n{field_help(Sweep)}")
@click.argument("question", required=False, metavar="[QUESTION.yaml]")
@click.option(
    "--set",
    "overrides",
    metavar="KEY=VALUE",
    multiple=True,
    help="Override a scenario key, given as a dotted path. Repeatable.",
)
@click.option("--explain", is_flag=True, help="Print the autoscaler's decisions for the chosen variant.")
@click.option(
    "--plots",
    type=OutputPath(output_kinds.SIMULATION_PLOTS),
    metavar="FOLDER",
    help="Write plots of all variants, and a timeline of the chosen one, to FOLDER.",
)
@click.option(
    "--values",
    type=OutputPath(output_kinds.HELM_VALUES),
    metavar="FILE",
    help="Write Helm values for the chosen variant to FILE.",
)
@click.option("--verifier-pool", default="main", show_default=True, help="Name of the verifier pool in --values.")
@click.option("--draft-pool", default="main", show_default=True, help="Name of the draft pool in --values.")
@click.option("--json", "as_json", is_flag=True, help="Print all results as JSON; null stands for infinity.")
@click.option(
    "--measure",
    "prompts",
    type=click.Path(path_type=Path),
    metavar="PROMPTS",
    help="Profile a running cluster with these prompts instead of simulating.",
)
@prompt_format_options
@click.option(
    "--address", help="gRPC address of the cluster to profile. [default: $PACELINE_ADDRESS or 127.0.0.1:9000]"
)
@tls_options
@handle_cli_errors
def command(
    *,
    question: str | None,
    overrides: tuple[str, ...],
    explain: bool,
    plots: Path | None,
    values: Path | None,
    verifier_pool: str,
    draft_pool: str,
    as_json: bool,
    prompts: Path | None,
    prompt_format: PromptFormat,
    address: str | None,
    tls: IngressTls,
) -> None:
    """Estimate latency and cost by replaying requests on a simulated cluster.

    QUESTION.yaml describes the scenario. In a sweep, the cheapest variant that meets the latency targets is chosen.
    Latencies are in milliseconds. Ctrl-C prints the variants that have finished.
    """
    sweep = load(Sweep, question, overrides, option="QUESTION")
    if prompts is not None:
        sample = list(read_prompts(prompts, prompt_format, limit=NUM_PROMPTS))
        click.echo("measuring: 30 completions, sequential and concurrent", err=True)
        profile = asyncio.run(_measure_profile(address, tls, sample, max(2, sweep.profile.k)))
        click.echo(
            yaml.safe_dump({"profile": profile.model_dump(mode="json", exclude_unset=True)}, default_flow_style=None),
            nl=False,
        )
        return
    check_outputs()
    if plots is not None:
        require("matplotlib", extra="eval")
    results = _run_variants(sweep, _print_json if as_json else _print_table)
    chosen = sweep.cheapest(results)
    shown = chosen or max(results, key=lambda name: results[name].summary()["attainment_%"])
    for time_s, decision in results[shown].decisions if explain else ():
        click.echo(f"{time_s:6.0f} s  {decision}", err=as_json)
    for path in (
        importlib.import_module("paceline.autoscaler.capacity_simulator.plots").draw(results, shown, plots)
        if plots
        else ()
    ):
        click.echo(f"written: {path}", err=True)
    click.echo(f"cheapest variant with {sweep.attainment:g} % SLO attainment: {chosen or 'none'}", err=True)
    if values is not None:
        if chosen is None:
            raise Failure(f"{values} was not written; sweep over more workers, or lower `attainment`")
        sizes = helm_values(results[chosen].scenario, verifier_pool, draft_pool)
        content = signed_yaml(yaml.safe_dump(sizes, default_flow_style=None), output_kinds.HELM_VALUES)
        write_output("--values", values, output_kinds.HELM_VALUES, content)


async def _measure_profile(address: str | None, tls: IngressTls, prompts: list[Prompt], k: int) -> Profile:
    async with AsyncClient(address, credentials=tls.credentials) as client:
        return await measure(client, prompts, k=k)


def _run_variants(
    sweep: Sweep, report: Callable[[Mapping[str, SimulationResult]], None]
) -> dict[str, SimulationResult]:
    variants = dict(sweep.variants())
    results: dict[str, SimulationResult] = {}

    @lru_cache(maxsize=1)  # variants usually share their trace
    def read_and_report(path: Path, file_format: TraceFormat) -> Trace:
        trace = read_trace(path, file_format)
        click.echo(trace.summary(), err=True)
        return trace

    try:
        with percent_progress() as show:

            def progress(name: str, share: float) -> None:
                show(name, int(100 * (len(results) + share)), 100 * len(variants))

            for name, scenario in variants.items():
                results[name] = simulate(scenario, read=read_and_report, progress=partial(progress, name))
    finally:
        if results:
            report(results)
    return results


def _print_table(results: Mapping[str, SimulationResult]) -> None:
    rows = [["", *COLUMNS.values()]]
    for name, result in results.items():
        figures = map(result.summary().__getitem__, COLUMNS)
        rows.append([name, *("never" if math.isinf(x) else f"{x:.0f}" if x >= 100 else f"{x:.3g}" for x in figures)])
    click.echo(table(rows))


def _print_json(results: Mapping[str, SimulationResult]) -> None:
    finite = {
        name: {key: x if math.isfinite(x) else None for key, x in result.summary().items()}
        for name, result in results.items()
    }
    click.echo(json.dumps(finite, indent=2))
