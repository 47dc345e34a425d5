"""``paceline adapt``."""

import click

from paceline.cli.common.delegate import exec_module


@click.command("adapt", add_help_option=False, context_settings={"ignore_unknown_options": True})
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
def command(arguments: tuple[str, ...]) -> None:
    """Fine-tune a draft model on a target's answers."""
    exec_module("paceline.training.learner.offline", arguments, extra="all")
