"""The reader of answer files, which hold the reference answer to each prompt of another file."""

from __future__ import annotations

from pathlib import Path

from paceline.files.json_records import json_records
from paceline.files.tables import normalise_name
from paceline.files.text import TextFile, invalid_unicode, open_text

MAX_BYTES = 128 << 20
_JSON_SUFFIXES = (".json", ".jsonl", ".ndjson")
_FIELDS = ("reference", "answer", "output")


def read_answers(path: Path, option: str = "answers") -> list[str]:
    """Return the records of a JSON file, or the lines of any other file that are not empty. Raises InvalidRequest."""
    answers = []
    with open_text(path, option) as file:
        file.limit_size(MAX_BYTES)
        if path.suffix.lower() in _JSON_SUFFIXES:
            texts = ((line, _record_text(file, line, record)) for line, record in json_records(file))
        else:
            texts = ((line, text) for line, text in file.lines() if text.strip())
        for line, text in texts:
            if invalid := invalid_unicode(text):
                raise file.error(line, expected="valid Unicode text", got=invalid[1], hint="save the file as UTF-8")
            answers.append(text.strip())
    return answers


def _record_text(file: TextFile, line: int, record: object) -> str:
    value = record
    if isinstance(record, dict):
        fields = {normalise_name(name): member for name, member in record.items()}
        value = next((fields[name] for name in _FIELDS if name in fields), None)
    if type(value) not in {str, int, float} or not str(value).strip():
        expected = "text or a number, alone or in a field named reference, answer or output"
        raise file.error(line, expected=expected, got=record)
    return str(value)
