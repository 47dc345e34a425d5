"""Adds the nearest match to click's errors for an unknown command or option."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import click

from paceline.config.spelling import either, misspelt, nearest

# Other tools' verbs, with the commands that do their job. Each group offers those that it has.
_SYNONYMS = {
    ("run",): ("serve", "chat"),
    ("start", "launch"): ("serve",),
    ("complete", "completion", "ask", "infer"): ("generate",),
    ("bench", "benchmark"): ("eval",),
    ("ps", "top", "health", "stats", "status"): ("status", "stats"),
    ("show", "info", "inspect"): ("status", "stats", "list", "ls"),
    ("pull", "download", "get", "fetch"): ("models fetch", "fetch"),
    ("list", "ls"): ("models list", "list", "ls"),
    ("rm", "remove", "delete", "prune", "clean", "clear"): ("models remove", "remove", "gc"),
    ("check", "validate", "verify", "lint"): ("doctor", "check", "verify"),
    ("stop", "down"): ("drain",),
    ("help",): ("--help",),
    ("version",): ("--version",),
}


@contextmanager
def suggesting(arguments: Sequence[str]) -> Iterator[None]:
    """Reword the errors of a block that parses ``arguments``."""
    try:
        yield
    except click.NoSuchCommand as error:
        if error.ctx is None or not (commands := _similar_commands(error.command_name, error.ctx)):
            raise
        question = either([f"`{error.ctx.command_path} {command}`" for command in commands])
        raise click.NoSuchCommand(
            error.command_name, f"{error.message} Did you mean {question}?", ctx=error.ctx
        ) from None
    except click.NoSuchOption as error:
        if error.ctx is None or not (option := _similar_option(error.option_name, arguments, error.ctx)):
            raise
        raise click.NoSuchOption(error.option_name, f"{error.message} Did you mean {option}?", ctx=error.ctx) from None


def _similar_commands(word: str, ctx: click.Context) -> list[str]:
    assert isinstance(ctx.command, click.Group)
    names = ctx.command.list_commands(ctx)
    known = {*names, "--help", "--version"}
    offers = {
        verb: offered
        for verbs, commands in _SYNONYMS.items()
        if (offered := [command for command in commands if command.split()[0] in known])
        for verb in verbs
    }
    offers |= {name: [name] for name in names}
    if word in offers:
        return offers[word]
    match = misspelt(word, names) or misspelt(word, offers) or nearest(word, names)
    return offers[match] if match else []


def _similar_option(name: str, arguments: Sequence[str], ctx: click.Context) -> str | None:
    if not name.startswith("--"):  # click reports -model as -m
        name = next((word.partition("=")[0] for word in arguments if word.startswith(name)), name)
    options = [option for option in ctx.command.get_params(ctx) if isinstance(option, click.Option)]
    shown = [option for option in options if not option.hidden]
    return nearest(name, [known for option in shown for known in (*option.opts, *option.secondary_opts)])
