"""Runs commands that need torch as separate programs, so that the CLI itself never imports it."""

import os
import sys
from collections.abc import Sequence
from typing import NoReturn

import click

from paceline.common.runtime.programs.interpreter import module_command
from paceline.common.terminal.errors import require


def exec_module(module: str, arguments: Sequence[str], *, extra: str = "train") -> NoReturn:
    """Replace this process with ``python -m module arguments``, which then owns signals and the exit code."""
    require("torch", "transformers", extra=extra)
    os.execv(sys.executable, module_command(module, *arguments))  # noqa: S606


def delegating_command(name: str, module: str, summary: str, *, extra: str = "train") -> click.Command:
    """Return a command that passes all its arguments, even ``--help``, to ``exec_module``."""

    @click.command(name, help=summary, add_help_option=False, context_settings={"ignore_unknown_options": True})
    @click.argument("arguments", nargs=-1, type=click.UNPROCESSED)
    def command(arguments: tuple[str, ...]) -> None:
        exec_module(module, arguments, extra=extra)

    return command
