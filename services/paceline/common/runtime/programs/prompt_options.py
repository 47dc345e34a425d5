"""The options of every command that reads prompts."""

import functools
from collections.abc import Callable
from typing import Any

import click

from paceline.common.files.prompts import FORMATS, PromptFormat


def prompt_format_options[T](command: Callable[..., T]) -> Callable[..., T]:
    """Add the options, which the command receives as ``prompt_format: PromptFormat``."""

    @click.option(
        "--input-format",
        type=click.Choice(FORMATS),
        default="auto",
        show_default=True,
        help="Format of the prompt files; lines means one prompt per line.",
    )
    @click.option("--input-field", metavar="NAME", help="Field or column that holds the prompt.  [default: detected]")
    @functools.wraps(command)
    def run(*args: Any, input_format: str, input_field: str | None, **options: Any) -> T:
        return command(*args, prompt_format=PromptFormat(input_format, input_field or ""), **options)

    return run
