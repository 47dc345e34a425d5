"""Suggests a command for another tool's verb, or for a typo of one that click has not loaded yet."""

from collections.abc import Iterator
from contextlib import contextmanager

import click

from paceline.common.config.spelling import either, nearest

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
def suggesting_commands() -> Iterator[None]:
    """Reword the block's error for an unknown command."""
    try:
        yield
    except click.NoSuchCommand as error:
        if error.ctx is None or not (commands := _similar_commands(error.command_name, error.ctx)):
            raise
        question = either([f"`{error.ctx.command_path} {command}`" for command in commands])
        raise click.UsageError(f"{error.message} Did you mean {question}?", error.ctx) from None


def _similar_commands(word: str, ctx: click.Context) -> list[str]:
    assert isinstance(ctx.command, click.Group)
    known = [*ctx.command.list_commands(ctx), "--help", "--version"]
    commands = next((commands for verbs, commands in _SYNONYMS.items() if word in verbs), None)
    if commands is None:
        return [name] if (name := nearest(word, known)) else []
    return [command for command in commands if command.split()[0] in known]
