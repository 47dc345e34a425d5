"""``paceline advise``."""

import click

from paceline.cli.common.delegate import exec_module


@click.command("advise", add_help_option=False, context_settings={"ignore_unknown_options": True})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def command(arguments: tuple[str, ...]) -> None:
    """Find what speculation gains on your prompts."""
    exec_module("paceline.evaluation.advisor", arguments, extra="all")
