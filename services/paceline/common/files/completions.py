"""The completions file: a JSON line with the generation settings, followed by one JSON line per finished turn.

The file is append-only, so a line number identifies a completion permanently.
"""

import fcntl
import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import Any, Self

from paceline.common.files.atomic import PRIVATE_FILE
from paceline.common.types.errors import InvalidRequest, Unavailable, reason_of
from paceline.common.types.format_version import check_format_version

FORMAT_VERSION = 1
_VERSION_KEY = "paceline_answers"


@dataclass(frozen=True, slots=True)
class CapturedCompletion:
    """The target's completion of one turn. The field names are the keys in the file."""

    conversation: str  # the conversation's digest
    choice: int
    turn: int
    last: bool  # whether this is the conversation's final completion
    seed: int
    temperature: float
    prompt: tuple[int, ...]  # includes the earlier turns and their completions
    tokens: tuple[int, ...]  # includes the EOS token, if one was generated
    finish: str  # "stop" or "length"
    # For each token, the target's likeliest tokens and their log probabilities before temperature, if recorded.
    top_ids: Sequence[Sequence[int]] = ()
    top_logprobs: Sequence[Sequence[float]] = ()

    @property
    def key(self) -> tuple[str, int, int]:
        return self.conversation, self.choice, self.turn


@dataclass(frozen=True, slots=True)
class CompletionFile:
    settings: Mapping[str, Any]
    completions: tuple[CapturedCompletion, ...]
    valid_bytes: int  # the length up to the end of the last complete line


def load(path: Path) -> CompletionFile:
    """Read a completions file, ignoring an incomplete last line. Raises InvalidRequest if it is malformed."""
    try:
        content = path.read_bytes()
    except OSError as error:
        raise InvalidRequest("completions", problem=f"{path} cannot be read: {reason_of(error)}") from error
    content = content[: content.rfind(b"\n") + 1]
    lines = content.splitlines()
    try:
        settings = json.loads(lines[0])
        check_format_version(path, settings, FORMAT_VERSION, _VERSION_KEY)
        del settings[_VERSION_KEY]
    except (IndexError, KeyError, ValueError, AttributeError, TypeError) as error:
        raise InvalidRequest("completions", expected="a file of captured completions", got=str(path)) from error
    completions = tuple(_parse_line(f"{path}:{number}", line) for number, line in enumerate(lines[1:], 2))
    return CompletionFile(settings, completions, len(content))


def _parse_line(location: str, line: bytes) -> CapturedCompletion:
    try:
        fields = json.loads(line)
        return CapturedCompletion(**{**fields, "prompt": tuple(fields["prompt"]), "tokens": tuple(fields["tokens"])})
    except (ValueError, TypeError, KeyError) as error:
        raise InvalidRequest(location, expected="a completion", got=line[:60].decode(errors="replace")) from error


class CompletionLog:
    """Appends to a completions file, unbuffered so that a kill loses nothing. ``existing`` holds its earlier contents.

    Raises:
        InvalidRequest: the file was created with other ``settings``.
        Unavailable: another process is appending to it.
    """

    def __init__(self, path: Path, settings: Mapping[str, Any]) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._file = open(path, "ab", buffering=0, opener=partial(os.open, mode=PRIVATE_FILE))  # noqa: SIM115
        try:
            self._lock(path)
            if self._file.tell() == 0:
                if path.is_file():  # an empty file may have been there
                    path.chmod(PRIVATE_FILE)
                self._write_line({_VERSION_KEY: FORMAT_VERSION, **settings})
            stored = load(path)
            _check_settings(path, stored.settings, json.loads(json.dumps(dict(settings))))
            os.ftruncate(self._file.fileno(), stored.valid_bytes)
        except BaseException:
            self._file.close()
            raise
        self.existing = stored.completions

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.fsync(self._file.fileno())
        self._file.close()

    def append(self, completion: CapturedCompletion) -> None:
        fields = asdict(completion)
        if not completion.top_ids:  # earlier releases refuse these keys
            del fields["top_ids"], fields["top_logprobs"]
        self._write_line(fields)

    def _write_line(self, fields: Mapping[str, Any]) -> None:
        self._file.write(json.dumps(fields, separators=(",", ":")).encode() + b"\n")

    def _lock(self, path: Path) -> None:
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            raise Unavailable(f"{path}: another process is appending to it") from error


def _check_settings(path: Path, stored: Mapping[str, Any], requested: Mapping[str, Any]) -> None:
    for name in {**requested, **stored}:
        if stored.get(name) != requested.get(name):
            hint = f"{path} was created with that value; resume with the same settings or use another file"
            raise InvalidRequest(name, expected=str(stored.get(name)), got=requested.get(name), hint=hint)
