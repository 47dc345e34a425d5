"""The command-line reference, from the click commands."""

import inspect
from collections import Counter
from collections.abc import Container, Iterator

import click
from paceline.cli.main import paceline
from paceline.drafters.hidden import __main__ as drafter
from paceline.evaluation.advisor import options as advise
from paceline.training import __main__ as train
from paceline.training.capture import options as capture
from paceline.training.learner.offline import options as adapt

from tools.docs.markdown import enumeration, page, prose, table

# `paceline` hands these command lines to separate programs, so that it never imports torch itself.
DELEGATED = {
    command.name: command
    for command in (adapt.command, advise.command, train.command, drafter.command, capture.command)
}
_INTRODUCTION = """\
Every command also takes `--help` and `--version`. The services (`python -m paceline.router`, `.verifier`, `.draft`)
take `--config FILE` and `--set KEY=VALUE` with the keys in [Configuration](configuration.md). For the tools that
measure, plan and train, this page only names the options: their guides have examples, and `--help` describes each."""
_TOOLS = ("adapt", "advise", "dataset", "drafter", "eval", "plan", "simulate", "train")
_MIN_SHARING_COMMANDS = 4  # an option that this many commands declare alike is described once
_HEADER = ("option", "description")


def commands(name: str = "paceline", command: click.Command = paceline) -> Iterator[tuple[str, click.Command]]:
    """Yield every runnable command with its full name."""
    command = DELEGATED.get(name, command)
    if not isinstance(command, click.Group):
        yield name, command
        return
    if command.invoke_without_command:
        yield name, command
    context = click.Context(command)
    for child_name in command.list_commands(context):
        child = command.get_command(context, child_name)
        assert child is not None
        yield from commands(f"{name} {child_name}", child)


def render() -> str:
    uses = Counter(
        row for name, command in commands() if name.split()[1] not in _TOOLS for row in _option_rows(command)
    )
    frequent = [row for row, count in uses.items() if count >= _MIN_SHARING_COMMANDS]
    meanings = Counter(usage for usage, _ in frequent)
    shared = [(usage, text) for usage, text in frequent if meanings[usage] == 1]
    sections = (part for name, command in commands() for part in _section(name, command, shared))
    return page("Command line", _INTRODUCTION, *sections, "## Shared options", table(_HEADER, shared))


def _option_rows(command: click.Command) -> list[tuple[str, str]]:
    context = click.Context(command, **command.context_settings)
    options = (parameter for parameter in command.params if isinstance(parameter, click.Option))
    records = (option.get_help_record(context) for option in options if option.name != "version")
    return [(f"`{usage.removesuffix(' RANGE')}`", prose(text)) for usage, text in filter(None, records)]


def _section(name: str, command: click.Command, shared: Container[tuple[str, str]]) -> Iterator[str]:
    context = click.Context(command, info_name=name, **command.context_settings)
    yield f"## {name}"
    if name == "paceline up":
        yield "Another name for [`paceline serve`](#paceline-serve)."
        return
    if (pieces := command.collect_usage_pieces(context)) != ["[OPTIONS]"]:
        yield f"```text\n{name} {' '.join(pieces)}\n```"
    for paragraph in inspect.cleandoc(command.help or "").split("\n\n"):
        # click leaves a paragraph unwrapped if it starts with a backspace character.
        yield f"```text{paragraph[1:]}\n```" if paragraph.startswith("\b") else prose(paragraph)
    rows = _option_rows(command)
    if name.split()[1] in _TOOLS:
        if rows:
            yield f"Options: {_flags(rows)}."
        return
    if name == "paceline chat":
        generate = _option_rows(dict(commands())["paceline generate"])
        alike = [row for row in rows if row in generate and row not in shared]
        rows = [row for row in rows if row not in alike]
        yield f"Options as in [`paceline generate`](#paceline-generate): {_flags(alike)}."
    yield table(_HEADER, (row for row in rows if row not in shared))
    if own_shared := [row for row in rows if row in shared]:
        yield f"[Shared options](#shared-options): {_flags(own_shared)}."


def _flags(rows: list[tuple[str, str]]) -> str:
    return enumeration([f"`{usage.strip('`').split()[0].rstrip(',')}`" for usage, _ in rows])
