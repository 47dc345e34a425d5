"""The reader of answer files, which hold the reference answer to each prompt of another file."""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from paceline.files.json_records import json_records
from paceline.files.record_fields import ANSWER_FIELDS, ANSWER_HINT, RecordError, optional_text, stated_answer
from paceline.files.tables import NO_SEPARATOR, first_rows, normalise_name, read_rows
from paceline.files.text import TextFile, invalid_unicode, open_text

log = logging.getLogger(__name__)

MAX_BYTES = 128 << 20
_SAMPLE_LINES = 100
_JSON_SUFFIXES = (".json", ".jsonl", ".ndjson")
_TABLE_SEPARATORS = {".csv": ",;\t|", ".tsv": "\t"}
_ROW_NUMBER = re.compile(r'"?[A-Za-z_/#-]{0,16}(\d{1,9})"?(?:,(?!0\d\d)|[;\t|]|[.):]\s)\s*\S')
_GROUPED_NUMBER = re.compile(r"[-+$€£]?[1-9]\d{0,2}(,\d{3})+(\.\d+)?")
_OTHER_FORMAT = re.compile(r'".*"$|\{\s*"|\[\s*["{]')
_COLUMNS_HINT = "use a .csv or .tsv file whose header has a column named answer"

_Answers = Iterator[tuple[int, str]]  # each with its line


def read_answers(path: Path, option: str = "answers", field: str = "") -> list[str]:
    """Return the answers of a JSON, CSV or text file. ``field`` names their field or column. Raises InvalidRequest."""
    answers, suffix, field = [], path.suffix.lower(), normalise_name(field)
    with open_text(path, option) as file:
        file.limit_size(MAX_BYTES)
        if suffix in _JSON_SUFFIXES:
            texts = _json_answers(file, field)
        elif suffix in _TABLE_SEPARATORS or field:
            texts = _table_answers(file, suffix, field)
        else:
            texts = _line_answers(file)
        for line, text in texts:
            if invalid := invalid_unicode(text):
                raise file.error(line, expected="valid Unicode text", got=invalid[1], hint="save the file as UTF-8")
            answers.append(text.strip())
    return answers


def _json_answers(file: TextFile, field: str) -> _Answers:
    for line, record in json_records(file):
        members = list(record.items()) if isinstance(record, dict) else [(field or "answer", record)]
        yield line, _answer(file, line, members, field)


def _answer(file: TextFile, line: int, members: list[tuple[str, object]], field: str) -> str:
    try:
        name, value = stated_answer(members, field)
    except RecordError as error:
        raise file.error(line, expected=error.expected, got=error.got, hint=error.hint) from None
    if isinstance(value, bool) or not (optional_text(value) or "").strip():
        names = normalise_name(name) or field or "reference, answer or output"
        raise file.error(line, expected=f"text or a number, alone or in a field named {names}", got=dict(members))
    return str(value)


def _table_answers(file: TextFile, suffix: str, field: str) -> _Answers:
    for index, (line, splits) in enumerate(first_rows(file)):
        for separator, cells in sorted(splits.items(), key=lambda split: -len(split[1])):
            # Further down, a lone "output" is an answer, and so is a sentence such as "Input, output."
            names = {normalise_name(cell) for cell in cells if not cell.endswith((".", "?", "!"))}
            if names.intersection((field,) if field else ANSWER_FIELDS) and (index == 0 or len(cells) > 1):
                return _named_column(file, line, separator if len(cells) > 1 else NO_SEPARATOR, cells, field)
    if field:
        raise file.error(1, expected="a header with the column that --answer-field names", got=_first_lines(file)[:1])
    return _only_column(file, _TABLE_SEPARATORS[suffix])


def _named_column(file: TextFile, header_line: int, separator: str, header: list[str], field: str) -> _Answers:
    for row in read_rows(file, separator, header_line + 1, strict=True):
        cells = [cell.strip() for cell in row.cells]
        if any(cells[len(header) :]) or (len(cells) > len(header) and not header[-1]):
            hint = "put text that contains the separator in quotation marks"
            raise file.error(row.line, expected=f"{len(header)} cells, as in the header", got=len(cells), hint=hint)
        if cells != header:  # concatenated files repeat it
            yield row.line, _answer(file, row.line, list(zip(header, cells, strict=False)), field)


def _only_column(file: TextFile, separators: str) -> _Answers:
    """Read a table without a header. A separator is text only in a minority of rows, and in prose or a number."""
    _refuse_row_numbers(file)
    hint = f"put it in quotation marks if it is one answer; otherwise add a header and {ANSWER_HINT}"
    expected = "one column, or a header with a column named answer"
    sample = list(first_rows(file, separators))
    for separator in separators:
        split = [(line, splits[separator]) for line, splits in sample if len(splits[separator]) > 1]
        if 2 * len(split) > len(sample) and sample[0][0] == split[0][0]:
            raise file.error(split[0][0], expected=expected, got=split[0][1], hint=hint)
    between_cells = re.compile(f"\t|[{separators}](?! )")
    for row in read_rows(file, NO_SEPARATOR, 1, strict=True):
        text, is_quoted = row.cells[0].strip(), row.lines[0].lstrip(" ").startswith('"')
        if not is_quoted and between_cells.search(text) and not _GROUPED_NUMBER.fullmatch(text):
            raise file.error(row.line, expected=expected, got=text, hint=hint)
        yield row.line, text


def _line_answers(file: TextFile) -> _Answers:
    _refuse_row_numbers(file)
    first = _first_lines(file)
    if first and all("\t" in text for _, text in first):
        raise file.error(first[0][0], expected="one column of answers", got=first[0][1], hint=_COLUMNS_HINT)
    if line := next((line for line, text in first if _OTHER_FORMAT.match(text)), 0):
        hint = "to read it as CSV or JSON, name the file .csv or .jsonl"
        log.warning("%s, line %d: quotation marks and brackets are part of the answer; %s", file.name, line, hint)
    return ((line, text) for line, text in file.lines() if text.strip())


def _refuse_row_numbers(file: TextFile) -> None:
    """The rows ``1,168`` and ``2,365`` are more likely numbered than in the thousands."""
    first = _first_lines(file)
    unquoted = (text for _, text in first if not re.fullmatch(r'"[^"]*"', text))
    numbers = [int(found[1]) for text in unquoted if (found := _ROW_NUMBER.match(text))]
    if len(numbers) == len(first) > 1 and all(after == before + 1 for before, after in pairwise(numbers)):
        raise file.error(first[0][0], expected="an answer without a row number", got=first[0][1], hint=_COLUMNS_HINT)


def _first_lines(file: TextFile) -> list[tuple[int, str]]:
    lines = file.head.split("\n", _SAMPLE_LINES)[:_SAMPLE_LINES]
    return [(number, text.strip()) for number, text in enumerate(lines, 1) if text.strip()]
