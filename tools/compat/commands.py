"""Runs command lines only as far as argument parsing."""

import os
import runpy
import sys
import warnings
from collections.abc import Iterator, Sequence
from typing import NoReturn
from unittest import mock

import click
from click.testing import CliRunner, Result


class Parsing(BaseException):
    """Raised in place of parsing. It is not an Exception, so that the program's handlers let it through."""

    def __init__(self, parser: click.Command, arguments: Sequence[str]) -> None:
        self.parser = parser
        self.arguments = list(arguments)


class Delegated(BaseException):
    """Raised in place of ``os.execv``, with which some click commands become ``python -m MODULE``."""

    def __init__(self, module: str, arguments: Sequence[str]) -> None:
        self.module = module
        self.arguments = list(arguments)


def run_until_parsing(module: str, arguments: Sequence[str] = ()) -> Parsing:
    """Run ``python -m module`` in this process, and stop it when it is about to parse its arguments."""

    def stop(command: click.Command, _name: str, args: Sequence[str]) -> NoReturn:
        raise Parsing(command, args)

    with (
        mock.patch.object(click.Command, "make_context", stop),
        mock.patch.object(sys, "argv", [module, *arguments]),
        mock.patch.object(os, "_exit", sys.exit),
        warnings.catch_warnings(),
    ):
        warnings.filterwarnings("ignore", ".* found in sys.modules", RuntimeWarning)
        try:
            runpy.run_module(module, run_name="__main__")
        except Parsing as parsing:
            return parsing
    raise RuntimeError(f"python -m {module} did not parse its arguments")


def run_cli(arguments: Sequence[str]) -> Result | Delegated:
    """Run ``paceline ARGUMENTS`` in this process. Include ``--help``, or a click command really runs."""
    from paceline.cli.main import paceline  # noqa: PLC0415  # the recorder first selects the tree to import from

    def stop(_executable: str, argv: Sequence[str]) -> NoReturn:
        module, *rest = argv[argv.index("-m") + 1 :]
        raise Delegated(module, rest)

    with mock.patch.object(os, "execv", stop):
        try:
            return CliRunner().invoke(paceline, list(arguments))
        except Delegated as delegated:
            return delegated


def program_flags(parser: click.Command, path: str) -> Iterator[tuple[str, list[str]]]:
    """Yield a program and each of its subcommands with their flags, each flag followed by sample values."""
    flags = []
    for option in parser.get_params(click.Context(parser, **parser.context_settings)):
        if isinstance(option, click.Option):
            sample = next(iter(getattr(option.type, "choices", [1])))
            flags += [flag + f" {sample}" * (not option.is_flag) for flag in option.opts]
    yield path, flags
    for name, subcommand in getattr(parser, "commands", {}).items():
        yield from program_flags(subcommand, f"{path} {name}")
