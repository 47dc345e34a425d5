"""Argument parsing, logging and exit handling shared by the services' ``python -m`` entry points."""

from __future__ import annotations

import argparse
import contextlib
import gc
import logging
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from importlib.metadata import version
from typing import Any, NoReturn

from paceline.config.base import StrictConfig
from paceline.config.loading import field_help
from paceline.runtime import process
from paceline.runtime.rate_limited_log import ErrorRateLimitFilter

Progress = Callable[[str], None]  # receives one progress line

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_RETRY = 75  # EX_TEMPFAIL: a supervisor may restart the process
_LOG_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"


def init_service(
    service: str,
    description: str,
    kind: type[StrictConfig],
    arguments: Sequence[str] | None,
    *,
    level: int = logging.INFO,
    log_format: str = _LOG_FORMAT,
) -> argparse.Namespace:
    """Parse arguments, set up logging, and arrange to exit with the parent if ``--parent-pid`` is given.

    The result has ``config`` and ``overrides`` for ``config.loading.load``.
    """
    options = service_parser(service, description, kind).parse_args(arguments)
    handler = logging.StreamHandler()
    handler.addFilter(ErrorRateLimitFilter())
    logging.basicConfig(level=level, handlers=[handler], format=log_format)
    if options.parent_pid:
        process.follow_parent(options.parent_pid)
    return options


def log_line(service: str, line: str) -> None:
    """Write one line to standard error."""
    sys.stderr.write(f"paceline {service}: {line}\n")
    sys.stderr.flush()


@contextlib.contextmanager
def loading() -> Iterator[None]:
    """Pause garbage collection while modules and models load, then freeze the surviving objects.

    Loading creates many objects and little garbage. Rescanning them takes a fifth of the time to import torch.
    """
    gc.disable()
    try:
        yield
        gc.collect()
        gc.freeze()
    finally:
        gc.enable()


def exit_now(code: int) -> NoReturn:
    """Exit immediately, so that a thread stuck in an engine or in Ray cannot block the exit."""
    logging.shutdown()
    sys.stdout.flush()
    os._exit(code)


class Parser(argparse.ArgumentParser):
    """An argparse parser whose help and errors match those of the click-based ``paceline`` commands."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        merged: dict[str, Any] = {"formatter_class": Help, **options, "add_help": False}  # --help is added below
        super().__init__(*arguments, **merged)
        self._positionals.title, self._optionals.title = "Arguments", "Options"
        self.add_argument(
            "--version", action="version", version=f"paceline, version {version('paceline')}",
            help="Show the version and exit.",
        )  # fmt: skip
        self.add_argument("-h", "--help", action="help", help="Show this message and exit.")

    def error(self, message: str) -> NoReturn:
        """Print the usage and the error, then exit."""
        self.print_usage(sys.stderr)
        self.exit(EXIT_USAGE, f"Try '{self.prog} --help' for help.\n\nError: {message}\n")


class Help(argparse.HelpFormatter):
    """Formats help in click's style."""

    def add_usage(self, usage: str | None, actions: Any, groups: Any, prefix: str | None = None) -> None:
        """Abbreviate the options in the usage line to ``[OPTIONS]``."""
        if usage is None and prefix is None:  # otherwise argparse is building a subcommand's prefix
            names = (str(action.metavar or action.dest).upper() for action in actions if not action.option_strings)
            usage = " ".join(["%(prog)s [OPTIONS]", *names])
        super().add_usage(usage, actions, groups, "Usage: " if prefix is None else prefix)

    def _get_help_string(self, action: argparse.Action) -> str:
        """Format an option's help as a sentence followed by its default."""
        text = action.help or ""
        text = text[:1].upper() + text[1:] + "." * (not text.endswith((".", "]", ")")))
        has_default = action.option_strings and action.default and action.default != argparse.SUPPRESS
        return f"{text} [default: %(default)s]" if has_default and "default" not in text else text


class RawHelp(Help, argparse.RawDescriptionHelpFormatter):
    """Preserves line breaks in the description and the epilog."""


def service_parser(service: str, description: str, kind: type[StrictConfig]) -> Parser:
    """Build the parser of ``python -m paceline.SERVICE`` for the configuration schema ``kind``."""
    parser = Parser(
        prog=f"python -m paceline.{service}",
        description=description,
        epilog="Configuration fields:\n\n" + field_help(kind),
        formatter_class=RawHelp,
    )
    parser.add_argument("--config", metavar="FILE", help="YAML file with the fields below")
    parser.add_argument(
        "--set",
        metavar="KEY=VALUE",
        action="append",
        default=[],
        dest="overrides",
        help="set one field by its dotted name; repeatable",
    )
    if "insecure" in kind.model_fields:
        parser.add_argument(
            "--insecure",
            action="append_const",
            const="insecure=true",
            dest="overrides",
            help="same as --set insecure=true",
        )
    parser.add_argument("--parent-pid", type=int, metavar="PID", help="exit when this parent process does")
    parser.add_argument("--ports-held", action="store_true", help="the parent process has reserved the ports")
    return parser
