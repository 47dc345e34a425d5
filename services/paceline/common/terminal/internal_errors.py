"""Reports a bug without a traceback. Every command imports this at its start, so it must stay light."""

import os
import sys
from types import TracebackType

import click

from paceline.common.terminal.table import printable


def report_internal_errors() -> None:
    """Print an unexpected exception as one line, unless the user asks for its traceback."""
    if not os.environ.get("PACELINE_TRACEBACK"):
        sys.excepthook = _report_internal_error


def _report_internal_error(kind: type[BaseException], error: BaseException, traceback: TracebackType | None) -> None:
    message = printable(str(error), "\n\t")
    click.echo(f"Error: internal error: {kind.__name__}: {message}; set PACELINE_TRACEBACK=1 for a traceback", err=True)
