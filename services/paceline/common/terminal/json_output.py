"""Prints JSON that keeps its value in every locale."""

import json
import sys

import click

from paceline.common.runtime.programs.locales import is_utf8
from paceline.common.terminal.controls import escape_json_controls


def print_json(value: object) -> None:
    """Print one line. JSON must be UTF-8, so a stream with another encoding gets ASCII, which both can read."""
    line = json.dumps(value, ensure_ascii=not is_utf8(sys.stdout.encoding))
    line = line.encode(errors="backslashreplace").decode()  # a path may have lone surrogates
    click.echo(escape_json_controls(line) if sys.stdout.isatty() else line)
