"""``paceline plan``."""

from functools import partial

import click

from paceline.common.config.common import WEIGHTS
from paceline.common.terminal.errors import handle_cli_errors
from paceline.common.types.capabilities import NATIVE, VLLM
from paceline.common.types.workers import AUTO
from paceline.engine.loader import names
from paceline.local.gpu.cards import CARDS
from paceline.local.pods.sizing import size_for_cpus, size_for_gpus
from paceline.local.pods.values import write_values
from paceline.local.spec import NO_MODEL, ClusterSpec

_DEFAULT_CPUS = 4


@click.command("plan")
@click.argument("model")
@click.argument("engine_args", nargs=-1, metavar="[-- VLLM_ARGS]")
@click.option("--gpu", type=click.Choice(list(CARDS), case_sensitive=False), help="The cluster's kind of GPU.")
@click.option(
    "--requests", type=click.IntRange(1, 100_000), default=1, help="Concurrent requests to size the pools for."
)
@click.option("--max-model-len", type=int, metavar="TOKENS", help="Context length to make room for.")
@click.option(
    "--draft-model", type=click.Choice([AUTO, NO_MODEL]), default=AUTO, help="`none` drafts with lookups only."
)
@click.option("--claim", default="", help="Existing PersistentVolumeClaim for the models, in place of each pod's disk.")
@click.option("--cpus", type=click.IntRange(1, 512), help=f"Without --gpu: CPUs per pod.  [default: {_DEFAULT_CPUS}]")
@click.option("--weights", type=click.Choice(WEIGHTS), help="Without --gpu: quantise the target's weights.")
@handle_cli_errors
def command(
    *,
    model: str,
    engine_args: tuple[str, ...],
    gpu: str | None,
    requests: int,
    max_model_len: int | None,
    draft_model: str,
    claim: str,
    cpus: int | None,
    weights: str | None,
) -> None:
    """Print Helm values for MODEL: its engine, drafter, memory, disk and pool sizes.

    It decides as `paceline serve` does, but needs no GPU, and for most models downloads only their configuration.
    """
    if gpu and (cpus or weights or names.parse(model).layers):
        raise click.UsageError("--cpus, --weights and @layers apply to CPUs only, so not with --gpu")
    if engine_args and not gpu:
        raise click.UsageError("the arguments after MODEL are vLLM's own, which require --gpu")
    if names.is_fake(model):
        raise click.UsageError("a fake model has no size; the chart's defaults suit it")
    spec = ClusterSpec(
        model=model,
        engine=VLLM if gpu else NATIVE,
        engine_args=engine_args,
        weights=weights,
        max_model_len=max_model_len,
        draft_model=draft_model,
        draft_model_is_default=True,
    )
    progress = partial(click.echo, err=True)
    sizing = size_for_gpus(spec, CARDS[gpu], progress) if gpu else size_for_cpus(spec, cpus or _DEFAULT_CPUS, progress)
    click.echo(write_values(model, sizing, requests, claim), nl=False)
