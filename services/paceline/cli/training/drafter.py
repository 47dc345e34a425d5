"""``paceline drafter``."""

import click

from paceline.cli.common.delegate import exec_module


@click.command("drafter", add_help_option=False, context_settings={"ignore_unknown_options": True})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def command(arguments: tuple[str, ...]) -> None:
    """Export and import trained drafters."""
    exec_module("paceline.drafters.hidden", arguments)
