"""``paceline models``."""

from __future__ import annotations

import sys
import time
from pathlib import Path

import click

from paceline.engine.loader import resolver
from paceline.engine.loader.folder_check import check_folder
from paceline.terminal.errors import handle_cli_errors


@click.group("models")
def command() -> None:
    """Fetch and list models on this machine."""


@command.command("fetch")
@click.argument("name")
@handle_cli_errors
def fetch(name: str) -> None:
    """Download or prepare model NAME and print its folder.

    NAME is `demo`, a model folder, a GGUF file, an Ollama model, or a Hugging Face ID or URL.
    """
    start_s = time.monotonic()
    # No spinner: it would draw over the hub client's progress bar.
    folder = resolver.fetch(name, lambda line: click.echo(line, err=True))
    if (path := resolver.parse(name).local_path) and path.is_dir():
        check_folder(folder)
    click.echo(folder)
    if sys.stderr.isatty():
        click.echo(f"{name}: {_mebibytes(folder):.0f} MiB, {time.monotonic() - start_s:.1f} s", err=True)


@command.command("list")
@handle_cli_errors
def list_() -> None:
    """List the models stored on this machine. For the models that a cluster serves, use `paceline status`."""
    root = resolver.cache_root() / "models"
    folders = sorted(path for path in root.glob("[!.]*") if path.is_dir())
    for folder in folders:
        click.echo(f"{folder.name}\t{_mebibytes(folder):.0f} MiB\t{folder}")
    if not folders:
        click.echo(f"no models in {root}; get one with `paceline models fetch demo`", err=True)


def _mebibytes(folder: Path) -> float:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file()) / 2**20
