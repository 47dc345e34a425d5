"""Deprecated commands and options of released versions, and their replacements.

The command line is translated before click parses it, so old names never appear in help or in shell completion.
"""

from __future__ import annotations

import contextlib
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import click

from paceline.types.deprecation import PacelineDeprecationWarning, warn_renamed

OPTION_ALIASES: dict[str, dict[str, str]] = {
    "up": {"--targets": "--verifiers"},
    "eval": {"--together": "--concurrency"},
    "cache warm": {"--together": "--concurrency"},
    "cache plan": {"--prefill": "--prefill-tokens-per-s"},
}
"""Command -> old option -> current option."""

_DATASET_PLAN_OPTIONS = {"--hidden-size", "--layers", "--samples", "--length", "--shard-bytes", "--out"}
_CACHE_PLAN_OPTIONS = {"--tokens", "--token-bytes", "--nodes", "--prefill", "--prefill-tokens-per-s"}
_INFO_OPTIONS = {"-h", "--help", "--version"}


def _option_names(args: Sequence[str]) -> set[str]:
    return {arg.partition("=")[0] for arg in args if arg.startswith("-")}


def _is_dataset_verify(args: Sequence[str]) -> bool:
    """Only target caches have a manifest, and only the old command had --root."""
    options = _option_names(args)
    if "--root" in options:
        return True
    return not options - {"--"} and any(Path(arg, "manifest.json").exists() for arg in args)


def _is_dataset_plan(args: Sequence[str]) -> bool:
    """The current `cache plan` requires --tokens. A call that is valid for both commands keeps the current meaning."""
    options = _option_names(args)
    return bool(options & _DATASET_PLAN_OPTIONS) or not options & (_CACHE_PLAN_OPTIONS | _INFO_OPTIONS)


COMMAND_ALIASES: dict[str, tuple[str, Callable[[Sequence[str]], bool]]] = {
    "cache capture": ("dataset capture", lambda args: True),
    "cache verify": ("dataset verify", _is_dataset_verify),
    "cache plan": ("dataset plan", _is_dataset_plan),
}
"""Old command -> current command, and a test for whether the arguments can only mean the old command."""


def translate(args: Sequence[str]) -> list[str]:
    """Replace deprecated names in the arguments that follow ``paceline``, with a warning for each."""
    args = list(args)
    command = " ".join(args[:2])
    if command in COMMAND_ALIASES:
        replacement, applies = COMMAND_ALIASES[command]
        if applies(args[2:]):
            warn_renamed("command", f"`paceline {command}`", f"`paceline {replacement}`")
            args[:2] = replacement.split()
    aliases = OPTION_ALIASES.get(" ".join(args[:2])) or OPTION_ALIASES.get(" ".join(args[:1]), {})
    for index, arg in enumerate(args):
        if arg == "--":
            break
        name, equals, value = arg.partition("=")
        if name in aliases:
            warn_renamed("option", name, aliases[name])
            args[index] = f"{aliases[name]}{equals}{value}"
    return args


@contextlib.contextmanager
def plain_deprecation_warnings() -> Iterator[None]:
    """Print each of Paceline's deprecation warnings once, as one line on stderr without a source location."""
    show_default = warnings.showwarning

    def show(message: Warning | str, category: type[Warning], *args: Any, **kwargs: Any) -> None:
        if issubclass(category, PacelineDeprecationWarning):
            click.echo(f"warning: {message}", err=True)
        else:
            show_default(message, category, *args, **kwargs)

    with warnings.catch_warnings():
        if not sys.warnoptions:  # -W and PYTHONWARNINGS take precedence
            warnings.simplefilter("default", PacelineDeprecationWarning)
        warnings.showwarning = show
        yield
