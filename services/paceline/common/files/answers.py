"""The reader of answer files, which hold the reference answer to each prompt of another file."""

import logging
import re
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

from paceline.common.files.json_records import json_records
from paceline.common.files.record_fields import ANSWER_FIELDS, ANSWER_HINT, RecordError, optional_text, stated_answer
from paceline.common.files.tables import NO_SEPARATOR, first_rows, normalise_name, read_rows
from paceline.common.files.text import TextFile, invalid_unicode, open_text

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
    answers = []
    suffix = path.suffix.lower()
    field = normalise_name(field)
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
    if isinstance(value, bool) or not (optional_text(value) or "").strip():  # Python counts a bool as a number
        names = normalise_name(name) or field or "reference, answer or output"
        raise file.error(line, expected=f"text or a number, alone or in a field named {names}", got=dict(members))
    return str(value)


def _table_answers(file: TextFile, suffix: str, field: str) -> _Answers:
    wanted = (field,) if field else ANSWER_FIELDS
    for index, (line, splits) in enumerate(first_rows(file)):
        most_cells_first = sorted(splits.items(), key=lambda split: -len(split[1]))
        for separator, cells in most_cells_first:
            # A sentence such as "Input, output." is an answer, and so is a lone "output" below the first row.
            names = {normalise_name(cell) for cell in cells if not cell.endswith((".", "?", "!"))}
            if not names.intersection(wanted):
                continue
            if len(cells) > 1:
                return _named_column(file, line, separator, cells, field)
            if index == 0:
                return _named_column(file, line, NO_SEPARATOR, cells, field)
    if field:
        raise file.error(1, expected="a header with the column that --answer-field names", got=_first_lines(file)[:1])
    return _only_column(file, _TABLE_SEPARATORS[suffix])


def _named_column(file: TextFile, header_line: int, separator: str, header: list[str], field: str) -> _Answers:
    for row in read_rows(file, separator, header_line + 1, strict=True):
        cells = [cell.strip() for cell in row.cells]
        extra = cells[len(header) :]
        # If the header ends with a separator too, even an empty extra cell means that a text was split.
        if any(extra) or (extra and not header[-1]):
            hint = "put text that contains the separator in quotation marks"
            raise file.error(row.line, expected=f"{len(header)} cells, as in the header", got=len(cells), hint=hint)
        if cells != header:  # concatenated files repeat it
            members: list[tuple[str, object]] = list(zip(header, cells, strict=False))
            yield row.line, _answer(file, row.line, members, field)


def _only_column(file: TextFile, separators: str) -> _Answers:
    """Read a table without a header. A separator is text only in a minority of rows, and in prose or a number."""
    _refuse_row_numbers(file)
    hint = f"put it in quotation marks if it is one answer; otherwise add a header and {ANSWER_HINT}"
    expected = "one column, or a header with a column named answer"
    sample = list(first_rows(file, separators))
    for separator in separators:
        split = [(line, splits[separator]) for line, splits in sample if len(splits[separator]) > 1]
        if 2 * len(split) <= len(sample):
            continue
        first_line, _ = sample[0]
        line, cells = split[0]
        if line == first_line:
            raise file.error(line, expected=expected, got=cells, hint=hint)
    between_cells = re.compile(f"\t|[{separators}](?! )")
    for row in read_rows(file, NO_SEPARATOR, 1, strict=True):
        text = row.cells[0].strip()
        is_quoted = row.lines[0].lstrip(" ").startswith('"')
        if not is_quoted and between_cells.search(text) and not _GROUPED_NUMBER.fullmatch(text):
            raise file.error(row.line, expected=expected, got=text, hint=hint)
        yield row.line, text


def _line_answers(file: TextFile) -> _Answers:
    _refuse_row_numbers(file)
    first = _first_lines(file)
    if first and all("\t" in text for _, text in first):
        line, text = first[0]
        raise file.error(line, expected="one column of answers", got=text, hint=_COLUMNS_HINT)
    suspect_lines = [line for line, text in first if _OTHER_FORMAT.match(text)]
    if suspect_lines:
        hint = "to read it as CSV or JSON, name the file .csv or .jsonl"
        message = "%s, line %d: quotation marks and brackets are part of the answer; %s"
        log.warning(message, file.name, suspect_lines[0], hint)
    return ((line, text) for line, text in file.lines() if text.strip())


def _refuse_row_numbers(file: TextFile) -> None:
    """The rows ``1,168`` and ``2,365`` are more likely numbered than in the thousands."""
    first = _first_lines(file)
    unquoted = (text for _, text in first if not re.fullmatch(r'"[^"]*"', text))
    numbers = [int(found[1]) for found in map(_ROW_NUMBER.match, unquoted) if found]
    are_all_numbered = len(first) > 1 and len(numbers) == len(first)
    are_consecutive = all(after == before + 1 for before, after in pairwise(numbers))
    if are_all_numbered and are_consecutive:
        line, text = first[0]
        raise file.error(line, expected="an answer without a row number", got=text, hint=_COLUMNS_HINT)


def _first_lines(file: TextFile) -> list[tuple[int, str]]:
    lines = file.head.split("\n", _SAMPLE_LINES)[:_SAMPLE_LINES]
    return [(number, text.strip()) for number, text in enumerate(lines, 1) if text.strip()]
