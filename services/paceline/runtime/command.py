"""What ``python -m`` of every service shares: its arguments, its words on standard error, its exit."""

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

from paceline.runtime import process
from paceline.runtime.complaints import ThrottleErrors
from paceline.runtime.config import Closed, field_help

Progress = Callable[[str], None]  # takes a line

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_AGAIN = 75  # EX_TEMPFAIL: what a supervisor may start again
_LOG_FORMAT = "%(asctime)s %(levelname)s %(name)s: %(message)s"


def begin(
    service: str,
    description: str,
    kind: type[Closed],
    arguments: Sequence[str] | None,
    *,
    level: int = logging.INFO,
    log_format: str = _LOG_FORMAT,
) -> argparse.Namespace:
    """Read the arguments, log to standard error, follow the parent if one is named.

    Returns:
        ``config`` and ``overrides``, as ``runtime.config.load`` takes them.
    """
    options = service_parser(service, description, kind).parse_args(arguments)
    handler = logging.StreamHandler()
    handler.addFilter(ThrottleErrors())
    logging.basicConfig(level=level, handlers=[handler], format=log_format)
    if options.parent_pid:
        process.follow_parent(options.parent_pid)
    return options


def tell(service: str, line: str) -> None:
    """Say something on standard error."""
    sys.stderr.write(f"paceline {service}: {line}\n")
    sys.stderr.flush()


@contextlib.contextmanager
def loading() -> Iterator[None]:
    """No garbage collection while modules and models are loaded, nor ever of what they are made of: many objects and
    little garbage, which to look through again and again takes a fifth of the time to import torch."""
    gc.disable()
    try:
        yield
        gc.collect()
        gc.freeze()
    finally:
        gc.enable()


def leave(code: int) -> NoReturn:
    """Exit at once: a thread that is stuck, in an engine or in Ray, must not hold up the exit."""
    logging.shutdown()
    sys.stdout.flush()
    os._exit(code)


class Parser(argparse.ArgumentParser):
    """Of commands that run in a process of their own: they look, and complain, like the others of ``paceline``."""

    def __init__(self, *arguments: Any, **options: Any) -> None:
        given: dict[str, Any] = {"formatter_class": Help, **options, "add_help": False}  # its help is worded otherwise
        super().__init__(*arguments, **given)
        self._positionals.title, self._optionals.title = "Arguments", "Options"
        self.add_argument(
            "--version", action="version", version=f"paceline, version {version('paceline')}",
            help="Show the version and exit.",
        )  # fmt: skip
        self.add_argument("-h", "--help", action="help", help="Show this message and exit.")

    def error(self, message: str) -> NoReturn:
        """End the program over bad input."""
        self.print_usage(sys.stderr)
        self.exit(EXIT_USAGE, f"Try '{self.prog} --help' for help.\n\nError: {message}\n")


class Help(argparse.HelpFormatter):
    """Help as click writes it."""

    def add_usage(self, usage: str | None, actions: Any, groups: Any, prefix: str | None = None) -> None:
        """Options aren't listed twice."""
        if usage is None and prefix is None:  # else it is what a subcommand's own begins with
            names = (str(each.metavar or each.dest).upper() for each in actions if not each.option_strings)
            usage = " ".join(["%(prog)s [OPTIONS]", *names])
        super().add_usage(usage, actions, groups, "Usage: " if prefix is None else prefix)

    def _get_help_string(self, action: argparse.Action) -> str:
        """An option's help is a sentence, with the default after it."""
        words = action.help or ""
        words = words[:1].upper() + words[1:] + "." * (not words.endswith((".", "]", ")")))
        tells = action.option_strings and action.default and action.default != argparse.SUPPRESS
        return f"{words} [default: %(default)s]" if tells and "default" not in words else words


class RawHelp(Help, argparse.RawDescriptionHelpFormatter):
    """With texts that keep their lines."""


def service_parser(service: str, description: str, kind: type[Closed]) -> Parser:
    """Of ``python -m paceline.SERVICE``, whose configuration is of this kind."""
    parser = Parser(
        prog=f"python -m paceline.{service}",
        description=description,
        epilog="Fields of the configuration:\n\n" + field_help(kind),
        formatter_class=RawHelp,
    )
    parser.add_argument("--config", metavar="FILE", help="YAML file with the fields below")
    parser.add_argument(
        "--set",
        metavar="KEY=VALUE",
        action="append",
        default=[],
        dest="overrides",
        help="one field, dotted; repeatable",
    )
    if "insecure" in kind.model_fields:
        parser.add_argument(
            "--insecure", action="append_const", const="insecure=true", dest="overrides", help="as --set insecure=true"
        )
    parser.add_argument("--parent-pid", type=int, metavar="PID", help="exit when this parent process does")
    parser.add_argument("--ports-held", action="store_true", help="the parent process holds the ports for this one")
    return parser
