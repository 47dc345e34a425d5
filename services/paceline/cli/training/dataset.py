"""``paceline dataset``: manage target caches, the training data of drafters."""

import shutil
import socket
import time
from collections.abc import Sequence
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from typing import Any

import click
from rich.console import Console
from rich.progress import DownloadColumn, Progress, TimeRemainingColumn, TransferSpeedColumn

from paceline.cache.targets import TargetCache
from paceline.cache.targets.layout import SampleShape
from paceline.cache.targets.plan import DEEPSPEC_LAYERS, DEEPSPEC_SOURCE, DEEPSPEC_TOKENS, DatasetPlan
from paceline.cache.targets.registry import DATASET_REGISTRY_KEY, Dataset, describe_folder, parse_registry
from paceline.cache.targets.verify import IntegrityReport, verify
from paceline.cache.targets.writer import SHARD_BYTES
from paceline.cli.common.delegate import delegating_command
from paceline.cli.common.model_sizes import BUILTIN_MODEL_NAMES, model_size
from paceline.cli.common.options import json_option
from paceline.common.redis_client.shared_hash import RedisHash
from paceline.common.terminal.errors import Failure, handle_cli_errors
from paceline.common.terminal.json_output import print_json
from paceline.common.terminal.sizes import format_bytes
from paceline.common.types.errors import InvalidRequest

_FOLDER = click.Path(path_type=Path)
MAX_LISTED = 20  # longer lists are truncated
DAY_S = 86_400.0
_redis_option = click.option(
    "--redis",
    "url",
    required=True,
    envvar="PACELINE_REDIS",
    metavar="URL",
    help="URL of a Redis server that all machines can reach, as in `verifier.cache.redis`. [default: $PACELINE_REDIS]",
)


@click.group("dataset")
def command() -> None:
    """Manage target caches: the target model's completions and hidden states, in DeepSpec's format."""


_CAPTURE_SUMMARY = "Generate completions with the target model and record its hidden states."
command.add_command(delegating_command("capture", "paceline.training.capture", _CAPTURE_SUMMARY))


@command.command("verify")
@click.argument("folder", type=_FOLDER)
@click.option(
    "--root", "roots", multiple=True, type=_FOLDER, help="Additional folder to search for shards. Repeatable."
)
@handle_cli_errors
def verify_(folder: Path, roots: tuple[Path, ...]) -> None:
    """Read the whole target cache in FOLDER and list corrupt samples. Exits 1 if there are any."""
    cache = TargetCache.open(folder, *roots)
    console = Console(stderr=True)
    columns = (DownloadColumn(), TransferSpeedColumn(), TimeRemainingColumn())
    with Progress("reading", *columns, console=console, disable=not console.is_terminal) as bar:
        task = bar.add_task("", total=int(cache.lengths.sum()) * cache.manifest.shape.token_bytes)
        report = verify(cache, lambda size: bar.advance(task, size))
    _print_report(report)
    if not report.intact:
        raise Failure(f"{folder}: {len(report.corrupt)} of {report.num_samples} samples are corrupt; readers skip them")


@command.command(
    "plan",
    help=f"""Estimate the size of a target cache. Works offline.

Model dimensions are read from a local folder's config.json, or built in for {BUILTIN_MODEL_NAMES}.

Without --tokens or --samples, assumes DeepSpec's default data: {DEEPSPEC_TOKENS / 1e9:.3f} billion tokens. This is
the 38 TB that its README reports for Qwen/Qwen3-4B, at 30,726 bytes per token (5 layers and the final hidden states at
2 bytes per value, plus 6 bytes for the token ID and masks).""",
)
@click.option("--model", default="demo", show_default=True, help="Target model name or folder.")
@click.option(
    "--hidden-size", type=click.IntRange(1), help="Hidden size of the target, for a model that is not built in."
)
@click.option(
    "--layers", default=DEEPSPEC_LAYERS, show_default=True, type=click.IntRange(1), help="Number of layers to capture."
)
@click.option("--tokens", type=click.IntRange(1), help="Total number of tokens.")
@click.option("--samples", type=click.IntRange(1), help="Number of samples; use with --length instead of --tokens.")
@click.option("--length", type=click.IntRange(1), help="Mean sample length in tokens.")
@click.option(
    "--shard-bytes", default=SHARD_BYTES, show_default=True, type=click.IntRange(1), help="Shard size in bytes."
)
@click.option("--out", type=_FOLDER, help="Planned output folder; exit 1 if its disk has too little free space.")
@json_option
@handle_cli_errors
def plan(
    *,
    model: str,
    hidden_size: int | None,
    layers: int,
    tokens: int | None,
    samples: int | None,
    length: int | None,
    shard_bytes: int,
    out: Path | None,
    as_json: bool,
) -> None:
    width = hidden_size
    if width is None:
        dimensions = model_size(model, "--hidden-size")
        width = dimensions.width
        if layers > (max_layers := dimensions.layers + 1):
            raise InvalidRequest("layers", expected=f"at most {max_layers}, the embedding included", got=layers)
    planned = DatasetPlan(SampleShape(layers, width), _tokens(tokens, samples, length), samples or 0, shard_bytes)
    source = None if tokens or samples else DEEPSPEC_SOURCE
    free = None if out is None else shutil.disk_usage(_nearest_existing(out)).free
    if as_json:
        print_json(_plan_json(planned, free, source))
    else:
        click.echo(f"{model}: {layers} layers and the final hidden states, hidden size {width}, bf16")
        click.echo(f"per token  {planned.shape.token_bytes:,} bytes")
        click.echo(f"tokens     {planned.tokens:,}{f': {source}' if source else ''}")
        size = format_bytes(planned.total_bytes)
        click.echo(f"size       {size} in {planned.shards:,} shards of {shard_bytes / 2**30:g} GiB")
        if free is not None:
            click.echo(f"free       {format_bytes(free)} at {out}")
    if free is not None and free < planned.total_bytes:
        raise Failure(
            f"{out}: {format_bytes(planned.total_bytes - free)} more space needed; use several --root folders"
        )


@command.command("register")
@click.argument("folder", type=_FOLDER)
@click.option("--name", help="Name to register. [default: the folder's name]")
@click.option("--host", help="Host name under which other machines reach this one. [default: this machine's host name]")
@click.option(
    "--days",
    default=30.0,
    show_default=True,
    type=click.FloatRange(0, min_open=True),
    help="Days until the registration expires. Registering again renews it.",
)
@_redis_option
@handle_cli_errors
def register(folder: Path, *, name: str | None, host: str | None, days: float, url: str) -> None:
    """Register the target cache in FOLDER so that every machine can find it by name.

    Run this on each machine that holds shards, with the same name: for the main folder, which has the manifest, and for
    every other root. Neither registration nor its expiry changes any file.
    """
    until = time.time() + days * DAY_S
    entry = describe_folder(folder, name or folder.resolve().name, host=host or socket.gethostname(), until=until)
    table = RedisHash(url, DATASET_REGISTRY_KEY)
    _, expired = parse_registry(table.entries(), time.time())
    persistent = table.put(entry.field, entry.pack())
    table.remove(field for field in expired if field != entry.field)
    click.echo(f"{entry.name}: {len(entry.shards)} shards, {format_bytes(entry.size)} at {entry.host}:{entry.folder}")
    if not persistent:
        click.echo("This Redis server may evict registrations when it is full. If so, register again,", err=True)
        click.echo("or use a server with maxmemory-policy noeviction.", err=True)


@command.command("find")
@click.argument("name")
@_redis_option
@json_option
@handle_cli_errors
def find(name: str, *, url: str, as_json: bool) -> None:
    """Show the machines and folders that hold the shards of dataset NAME."""
    known = _registered(url)
    found = next((dataset for dataset in known if dataset.name == name), None)
    if found is None:
        names = (
            ", ".join(dataset.name for dataset in known[:MAX_LISTED]) or "none; `paceline dataset register` adds one"
        )
        raise InvalidRequest("name", expected=f"a registered dataset ({names})", got=name)
    if as_json:
        folders = [asdict(entry) for entry in found.entries]
        print_json({**_summary(found), "folders": folders})
        return
    click.echo(_format_dataset(found))
    for entry in found.entries:
        until = datetime.fromtimestamp(entry.until).astimezone().date()
        click.echo(
            f"{entry.host}:{entry.folder}  {len(entry.shards)} shards, {format_bytes(entry.size)}, until {until}"
        )


@command.command("ls")
@_redis_option
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@handle_cli_errors
def ls(*, url: str, as_json: bool) -> None:
    """List registered datasets."""
    for dataset in _registered(url):
        if as_json:
            print_json(_summary(dataset))
        else:
            click.echo(_format_dataset(dataset))


def _registered(url: str) -> Sequence[Dataset]:
    found, _ = parse_registry(RedisHash(url, DATASET_REGISTRY_KEY).entries(), time.time())
    return found


def _summary(dataset: Dataset) -> dict[str, Any]:
    names = ("name", "caches", "machines", "shards", "wanted", "tokens", "size")
    return {name: getattr(dataset, name) for name in names}


def _format_dataset(dataset: Dataset) -> str:
    where = f"{format_bytes(dataset.size)} on {dataset.machines} machine{'s' if dataset.machines > 1 else ''}"
    if dataset.wanted is None or dataset.tokens is None:
        return f"{dataset.name}: {dataset.shards:,} shards, {where}; no folder with their manifest is registered"
    return f"{dataset.name}: {dataset.shards:,} of {dataset.wanted:,} shards, {dataset.tokens:,} tokens, {where}"


def _tokens(tokens: int | None, samples: int | None, length: int | None) -> int:
    if tokens is not None:
        return tokens
    if (samples is None) != (length is None):
        problem = "--samples and --length require each other"
        raise InvalidRequest("samples", problem=problem, hint="pass both or neither")
    return samples * length if samples and length else DEEPSPEC_TOKENS


def _plan_json(planned: DatasetPlan, free: int | None, source: str | None) -> dict[str, int | str | None]:
    return {
        "token_bytes": planned.shape.token_bytes,
        "tokens": planned.tokens,
        "samples": planned.samples or None,
        "data_bytes": planned.data_bytes,
        "total_bytes": planned.total_bytes,
        "shards": planned.shards,
        "free": free,
        "tokens_source": source,
    }


def _nearest_existing(folder: Path) -> Path:
    return next(path for path in (folder.absolute(), *folder.absolute().parents) if path.exists())


def _print_report(report: IntegrityReport) -> None:
    for error in report.corrupt[:MAX_LISTED]:
        click.echo(str(error))
    if len(report.corrupt) > MAX_LISTED:
        click.echo(f"… and {len(report.corrupt) - MAX_LISTED} more")
    for shard in report.shards:
        click.echo(f"{shard.name}: {shard.reason}")
    checked = (
        "checked" if report.has_checksums else "present; contents not verified, because the cache has no checksums"
    )
    click.echo(f"{report.num_samples} samples, {report.num_bytes:,} bytes {checked}")
