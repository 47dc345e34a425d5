"""The distinct conversations of a capture."""

import hashlib
import json
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from paceline.common.files.prompts import AUTO, Prompt, PromptFormat, read_prompts
from paceline.common.runtime.programs.command import Progress

_PROMPTS_PER_LOG_LINE = 500_000


class Conversation(Prompt):
    __slots__ = ()

    @property
    def digest(self) -> str:
        """A hash of the text, which identifies the conversation in completions files."""
        return _digest(_to_json(self))


class Conversations:
    """One part of the distinct conversations, in file order. They stay on disk, as they may not fit in RAM."""

    def __init__(self, database: sqlite3.Connection, part: int, num_parts: int) -> None:
        self._database = database
        self._part = (num_parts, part)

    def __iter__(self) -> Iterator[Conversation]:
        query = "SELECT json FROM conversations WHERE (rowid - 1) % ? = ? ORDER BY rowid"
        for (text,) in self._database.execute(query, self._part):
            system, *turns = json.loads(text)
            yield Conversation(tuple(turns), system)

    def num_turns(self, digest: str) -> int:
        """Return 0 for a conversation that is not in this part."""
        query = "SELECT json FROM conversations WHERE (rowid - 1) % ? = ? AND digest = ?"
        row = self._database.execute(query, (*self._part, digest)).fetchone()
        return len(json.loads(row[0])) - 1 if row else 0


@contextmanager
def read_conversations(
    paths: Iterable[Path],
    file_format: PromptFormat = AUTO,
    *,
    part: int = 0,
    num_parts: int = 1,
    log: Progress = lambda line: None,
) -> Iterator[Conversations]:
    """Read all files, each only once. Raises InvalidRequest for an invalid one, and OSError if the disk is full."""

    def rows() -> Iterator[tuple[str, str]]:
        prompts = (prompt for path in paths for prompt in read_prompts(path, file_format, keep_empty=True))
        for count, prompt in enumerate(prompts, 1):
            text = _to_json(prompt)
            yield _digest(text), text
            if count % _PROMPTS_PER_LOG_LINE == 0:
                log(f"read {count:,} prompts")

    with closing(sqlite3.connect("")) as database:  # an empty name means a temporary file
        try:
            database.execute("PRAGMA journal_mode = OFF")
            database.execute("CREATE TABLE conversations (digest TEXT UNIQUE, json TEXT)")
            database.executemany("INSERT OR IGNORE INTO conversations VALUES (?, ?)", rows())
        except sqlite3.OperationalError as error:
            raise OSError(f"cannot store the prompts in a temporary file: {error}; set TMPDIR") from error
        yield Conversations(database, part, num_parts)


def _to_json(prompt: Prompt) -> str:
    return json.dumps([prompt.system, *prompt.turns], ensure_ascii=False)


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]
