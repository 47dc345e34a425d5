"""Runs command lines only as far as argument parsing."""

from __future__ import annotations

import argparse
import os
import runpy
import sys
import warnings
from collections.abc import Iterator, Sequence
from typing import NoReturn
from unittest import mock

from click.testing import CliRunner, Result


class Parsing(BaseException):
    """Raised in place of ``parse_args``. It is not an Exception, so that the program's handlers let it through."""

    def __init__(self, parser: argparse.ArgumentParser, arguments: Sequence[str]) -> None:
        self.parser = parser
        self.arguments = list(arguments)


class Delegated(BaseException):
    """Raised in place of ``os.execv``, with which some click commands become ``python -m MODULE``."""

    def __init__(self, module: str, arguments: Sequence[str]) -> None:
        self.module = module
        self.arguments = list(arguments)


def run_until_parsing(module: str, arguments: Sequence[str] = ()) -> Parsing:
    """Run ``python -m module`` in this process, and stop it when it is about to parse its arguments."""

    def stop(parser: argparse.ArgumentParser, args: Sequence[str] | None = None) -> NoReturn:
        raise Parsing(parser, arguments if args is None else args)

    with (
        mock.patch.object(argparse.ArgumentParser, "parse_args", stop),
        mock.patch.object(sys, "argv", [module, *arguments]),
        mock.patch.object(os, "_exit", sys.exit),
        warnings.catch_warnings(),
    ):
        warnings.filterwarnings("ignore", ".* found in sys.modules", RuntimeWarning)
        try:
            runpy.run_module(module, run_name="__main__")
        except Parsing as parsing:
            return parsing
    raise RuntimeError(f"python -m {module} did not parse its arguments with argparse")


def run_cli(arguments: Sequence[str]) -> Result | Delegated:
    """Run ``paceline ARGUMENTS`` in this process. Include ``--help``, or a click command really runs."""
    from paceline.cli.main import paceline  # noqa: PLC0415  # the recorder first selects the tree to import from

    def stop(_executable: str, argv: Sequence[str]) -> NoReturn:
        raise Delegated(argv[2], argv[3:])

    with mock.patch.object(os, "execv", stop):
        try:
            return CliRunner().invoke(paceline, list(arguments))
        except Delegated as delegated:
            return delegated


def walk_parsers(parser: argparse.ArgumentParser, path: str = "") -> Iterator[tuple[str, list[argparse.Action]]]:
    """Yield the subcommand path and the actions of a parser and of all its subparsers."""
    actions = parser._actions  # noqa: SLF001  # argparse has no public way to list them
    yield path, actions
    for action in actions:
        if isinstance(action.choices, dict) and not action.option_strings:
            for name, subparser in action.choices.items():
                yield from walk_parsers(subparser, f"{path} {name}")
