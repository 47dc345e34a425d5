"""Suggests Paceline's command for another tool's verb. Click itself suggests corrections of typos."""

from collections.abc import Iterator
from contextlib import contextmanager

import click

from paceline.common.config.spelling import either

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
def suggesting_synonyms() -> Iterator[None]:
    """Reword the block's error for an unknown command."""
    try:
        yield
    except click.NoSuchCommand as error:
        if error.ctx is None or not (commands := _synonyms(error.command_name, error.ctx)):
            raise
        question = either([f"`{error.ctx.command_path} {command}`" for command in commands])
        raise click.UsageError(f"{error.message} Did you mean {question}?", error.ctx) from None


def _synonyms(word: str, ctx: click.Context) -> list[str]:
    assert isinstance(ctx.command, click.Group)
    known = {*ctx.command.list_commands(ctx), "--help", "--version"}
    commands = next((commands for verbs, commands in _SYNONYMS.items() if word in verbs), ())
    return [command for command in commands if command.split()[0] in known]
