"""What every system's writer returns, and how it becomes text."""

import shlex
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import yaml

_WIDTH = 110


class Inexpressible(Exception):
    """The system has no setting for a model or a method. The message is a sentence for the user."""


@dataclass(frozen=True, slots=True)
class Command:
    """A command in a note, which is never wrapped."""

    words: Sequence[str]


Note = str | Command


@dataclass(frozen=True, slots=True)
class Settings:
    body: str
    notes: Sequence[Note] = ()


def as_comments(notes: Iterable[Note]) -> str:
    """Format notes as comments of both YAML and the shell."""
    lines = []
    for note in notes:
        if isinstance(note, Command):
            lines.append(f"  {_printable(shlex.join(note.words))}")
        else:
            lines += textwrap.wrap(_printable(note), _WIDTH, break_long_words=False, break_on_hyphens=False)
    return "".join(f"# {line}\n" for line in lines)


def as_shell(start: Sequence[str], options: Mapping[str, object]) -> str:
    """Format a command with one option per line."""
    lines = [shlex.join(start), *(shlex.join([flag, str(value)]) for flag, value in options.items())]
    return " \\\n  ".join(lines) + "\n"


def as_yaml(values: Mapping[str, object]) -> str:
    return yaml.safe_dump(dict(values), sort_keys=False, width=2**30)


def _printable(text: str) -> str:
    """Escape every character that could end a comment. YAML has more line breaks than the shell."""
    return "".join(one if one.isprintable() else one.encode("unicode_escape").decode() for one in text)
