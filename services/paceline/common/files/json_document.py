"""The reader of files that hold a single JSON object."""

from itertools import islice
from pathlib import Path
from typing import Any

from paceline.common.files.json_records import json_records
from paceline.common.files.text import TextFile, invalid_unicode, open_text
from paceline.common.types.errors import Described, InvalidRequest

_EXCERPT_CHARS = 40


def read_json_object(path: Path, option: str, expected: str) -> dict[str, Any]:
    """Return the file's object, which ``expected`` describes. Raises InvalidRequest if it holds anything else."""
    with open_text(path, option) as file:
        return json_object(file, expected)


def json_object(file: TextFile, expected: str) -> dict[str, Any]:
    """As ``read_json_object``, for an open file."""
    if not file.head.lstrip().startswith("{"):
        excerpt = file.head.strip()[:_EXCERPT_CHARS]
        if invalid := invalid_unicode(excerpt):
            raise InvalidRequest(file.name, expected="text in UTF-8", got=invalid[1])
        raise InvalidRequest(file.name, expected=expected, got=excerpt or Described("an empty file"))
    records = list(islice(json_records(file), 2))
    if len(records) > 1:
        raise file.error(records[1][0], expected=expected, got=Described("a second JSON record"))
    return dict(records[0][1])
