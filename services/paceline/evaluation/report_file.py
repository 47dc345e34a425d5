"""Writes the JSON report of an evaluation without destroying any of its inputs."""

import itertools
import json
import os
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from paceline.files.atomic import write_atomically
from paceline.types.errors import InvalidRequest


def check_destination(path: Path, inputs: Iterable[Path | None], option: str = "--json") -> None:
    """Raise InvalidRequest if the report cannot be written to ``path``, or would replace one of the ``inputs``."""
    writable = os.access(path, os.W_OK) if path.exists() else path.parent.is_dir() and os.access(path.parent, os.W_OK)
    if path.is_dir() or not writable:
        raise InvalidRequest(option, expected="a writable file in an existing folder", got=str(path))
    if any(_is_same_file(path, other) for other in inputs):
        raise InvalidRequest(option, expected="a file that is not an input of this run", got=str(path))


def write_report(record: dict[str, Any], path: Path, baseline: Path | None, *, passed: bool) -> Path:
    """Write a report and return its path. Only a run that passed replaces the baseline; any other goes beside it."""
    content = (json.dumps(record, ensure_ascii=False, indent=1) + "\n").encode(errors="backslashreplace")
    if not _is_same_file(path, baseline):
        path.write_bytes(content)
    elif passed:
        mode = stat.S_IMODE(path.stat().st_mode)
        write_atomically(path.resolve(), content)
        path.chmod(mode)
    else:
        names = (path.with_stem(f"{path.stem}.failed-{number}") for number in itertools.count(1))
        path = next(name for name in names if not os.path.lexists(name))
        with path.open("xb") as file:
            file.write(content)
    return path


def _is_same_file(path: Path, other: Path | None) -> bool:
    return other is not None and path.is_file() and other.is_file() and path.samefile(other)
