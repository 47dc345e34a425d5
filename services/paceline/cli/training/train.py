"""``paceline train``."""

import click

from paceline.cli.common.delegate import exec_module


@click.command("train", add_help_option=False, context_settings={"ignore_unknown_options": True})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def command(arguments: tuple[str, ...]) -> None:
    """Train a drafter on a target cache."""
    exec_module("paceline.training", arguments)
