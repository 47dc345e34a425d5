"""``paceline models``."""

import sys
import time

import click

from paceline.common.runtime.programs.reminders import Reminders
from paceline.common.terminal.errors import handle_cli_errors
from paceline.common.terminal.table import printable
from paceline.common.types.errors import InvalidRequest, NotFound
from paceline.engine.loader import cache_folder, names, resolver
from paceline.engine.loader.folder_check import check_folder
from paceline.engine.loader.storage import cached_models


@click.group("models")
def command() -> None:
    """Fetch, list and remove models on this machine."""


@command.command("fetch")
@click.argument("name")
@handle_cli_errors
def fetch(name: str) -> None:
    """Download or prepare model NAME and print its folder.

    NAME is `demo`, a model folder, a GGUF file, an Ollama model, or a Hugging Face ID or URL.
    """
    start_s = time.monotonic()
    # No spinner: it would draw over the hub client's progress bar.
    with _progress(f"preparing {name}") as progress:
        folder = resolver.fetch(name, progress)
    if (path := names.parse(name).local_path) and path.is_dir():
        check_folder(folder)
    click.echo(folder)
    if sys.stderr.isatty():
        click.echo(f"{name}: {_size(cached_models.Entry(folder))}, {time.monotonic() - start_s:.1f} s", err=True)


@command.command("list")
@handle_cli_errors
def list_() -> None:
    """List the model folders and packed weights in the cache folder: name, size, path, and source if it is known.

    For the models that a cluster serves, use `paceline status`.
    """
    entries = cached_models.entries()
    for entry in entries:
        columns = filter(None, (entry.path.name, _size(entry), entry.path, entry.source))
        click.echo("\t".join(printable(str(column)) for column in columns))
    if not entries:
        root = cache_folder.cache_root() / "models"
        click.echo(f"no models in {root}; get one with `paceline models fetch demo`", err=True)


@command.command("remove")
@click.argument("name")
@click.option("--dry-run", is_flag=True, help="Only list what would be removed.")
@click.option("--force", is_flag=True, help="Also remove the last copy of a model, and files that you added to it.")
@handle_cli_errors
def remove(name: str, *, dry_run: bool, force: bool) -> None:
    """Remove the conversions and packed weights that Paceline has cached for model NAME.

    NAME is a model as `serve` takes it, or a name from `paceline models list`. Files outside Paceline's cache,
    adapted drafts and the Hugging Face cache are never removed.
    """
    with _progress(f"looking for copies of {name}") as progress:
        entries = cached_models.entries_of(name, progress)
    if not entries:
        raise NotFound(f"Paceline has cached nothing for {name}; see `paceline models list`")
    if not force:
        _refuse_losses(entries)
    for entry in entries:
        size = _size(entry)
        if not dry_run:
            entry.remove()
        click.echo(f"{'would remove' if dry_run else 'removed'} {entry.path} ({size})")
        if entry.path == resolver.demo_folder():
            click.echo("the general draft is based on this model, so its next use downloads it again", err=True)
    if hub_id := names.parse(name).hub_id:
        click.echo(f"other programs share the download; `hf cache rm model/{hub_id.repository}` removes it", err=True)


def _refuse_losses(entries: list[cached_models.Entry]) -> None:
    if losses := [loss for entry in entries if (loss := entry.loss())]:
        hint = "nothing was removed, so save what you need and add --force"
        raise InvalidRequest("NAME", problem="; ".join(losses), hint=hint)


def _progress(activity: str) -> Reminders:
    return Reminders(lambda line: click.echo(line, err=True), activity)


def _size(entry: cached_models.Entry) -> str:
    return f"{entry.num_bytes / 2**20:.0f} MiB"
