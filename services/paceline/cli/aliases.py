"""Deprecated commands of released versions. ``runtime.programs.aliases`` has the table of deprecated options.

The command line is translated before click parses it, so old names never appear in help or in shell completion.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from paceline.runtime.programs.aliases import OPTION_ALIASES
from paceline.types.deprecation import warn_renamed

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
