"""Reads prompt files: JSON lines of ``{"turns": ["…", …]}``, with an optional ``"system": "…"``."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from paceline.types.errors import InvalidRequest


@dataclass(frozen=True, slots=True)
class Conversation:
    turns: tuple[str, ...]  # the user's messages
    system: str | None = None

    @property
    def digest(self) -> str:
        """A hash of the text, which identifies the conversation in completions files."""
        text = json.dumps([self.system, *self.turns], ensure_ascii=False)
        return hashlib.sha256(text.encode()).hexdigest()[:32]


def read_conversations(paths: Iterable[Path]) -> list[Conversation]:
    """Return the distinct conversations in file order. Raises InvalidRequest with the location of a malformed one."""
    return list({conversation.digest: conversation for path in paths for conversation in _read_file(path)}.values())


def _read_file(path: Path) -> Iterator[Conversation]:
    try:
        text = path.read_text(encoding="utf-8")
    except (OSError, UnicodeDecodeError) as error:
        raise InvalidRequest("prompts", expected="a JSON lines file", got=f"{path}: {error}") from error
    for number, line in enumerate(text.splitlines(), 1):
        if line.strip():
            try:
                yield _parse_conversation(json.loads(line))
            except (ValueError, TypeError, KeyError) as error:
                expected = '{"turns": ["…"]} with an optional "system": "…"'
                raise InvalidRequest(f"{path}:{number}", expected=expected, got=line[:80]) from error


def _parse_conversation(fields: dict[str, Any]) -> Conversation:
    turns = fields["turns"]
    system = fields.get("system")
    if not turns or not all(isinstance(turn, str) for turn in turns) or not isinstance(system, str | None):
        raise TypeError(turns)
    return Conversation(tuple(turns), system)
