"""The reader of prompt files and folders. ``docs/files.md`` describes the formats.

for prompt in read_prompts(path, limit=100):
    print(prompt.label, prompt.messages(), prompt.references)
"""

import json
import logging
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from paceline.common.files.json_records import json_records, looks_like_json
from paceline.common.files.prompt_records import CHAT_FIELDS, FIELD_HINT, PROMPT_FIELDS, Prompt, RecordParser
from paceline.common.files.record_fields import RecordError
from paceline.common.files.tables import NO_SEPARATOR, first_rows, normalise_name, read_rows
from paceline.common.files.text import TextFile, display_name, open_text
from paceline.common.types.errors import Described, InvalidRequest

__all__ = ["FORMATS", "Prompt", "PromptFormat", "load_prompts", "read_prompts"]

log = logging.getLogger(__name__)

FORMATS = ("auto", "json", "csv", "lines")
MAX_LOADED_PROMPTS = 100_000
MAX_LOADED_CHARS = 128 << 20
_SUFFIXES = {".jsonl": "json", ".ndjson": "json", ".json": "json", ".csv": "csv", ".tsv": "csv", ".txt": "lines"}
_MAX_NOTES = 32  # kinds of warning per file

_Records = Iterator[tuple[int, Any]]


@dataclass(frozen=True, slots=True)
class PromptFormat:
    """Settles what a file leaves ambiguous: ``--input-format``, ``--input-field`` and ``--answer-field``."""

    name: str = "auto"
    field: str = ""
    answer_field: str = ""
    scored: bool = False  # the references will be used, so an ambiguous one is an error instead of being left out


AUTO = PromptFormat()


def read_prompts(
    path: Path, file_format: PromptFormat = AUTO, *, limit: int = 0, keep_empty: bool = False
) -> Iterator[Prompt]:
    """Stream the prompts of a file, or of a folder's files in name order. Whatever is left out is logged as a warning.

    Args:
        limit: the maximum number of prompts per file; 0 for all.
        keep_empty: accept empty strings in ``turns``.

    Raises:
        InvalidRequest: a file is invalid, ambiguous or has no prompts. The error names the file and the line.
    """
    files = _folder_files(path, file_format) if path.is_dir() else [path]
    # Beside JSON Lines files, other files are often results or metadata.
    required = [file for file in files if file.suffix == ".jsonl"] or files
    for file in files:
        prompts = _read_file(file, file_format, keep_empty)
        try:
            first = next(prompts)
        except InvalidRequest as error:
            if file in required:
                raise
            log.warning("skipped a file that does not start with a prompt: %s", error)
            continue
        yield first
        yield from islice(prompts, limit - 1 if limit else None)


def load_prompts(path: Path, file_format: PromptFormat = AUTO, *, limit: int = 0) -> list[Prompt]:
    """Return what ``read_prompts`` yields. Also raises InvalidRequest if that is too much to hold in memory."""
    prompts: list[Prompt] = []
    num_chars = 0
    for prompt in read_prompts(path, file_format, limit=limit):
        prompts.append(prompt)
        num_chars += sum(
            len(text or "") for text in (prompt.system, prompt.category, *prompt.turns, *prompt.references)
        )
        if len(prompts) > MAX_LOADED_PROMPTS or num_chars > MAX_LOADED_CHARS:
            expected = f"at most {MAX_LOADED_PROMPTS:,} prompts with {MAX_LOADED_CHARS:,} characters in total"
            hint = "take fewer with --limit"
            raise InvalidRequest(display_name(path), expected=expected, got=Described("more"), hint=hint)
    return prompts


def _folder_files(folder: Path, file_format: PromptFormat) -> list[Path]:
    kinds = {
        path: _SUFFIXES[path.suffix.lower()]
        for path in sorted(folder.iterdir())
        if path.suffix.lower() in _SUFFIXES
        and not path.is_dir()
        and not re.match(r"\._|(readme|license)\.txt", path.name, re.IGNORECASE)  # macOS keeps metadata in ._ files
    }
    if file_format.name == "auto":  # any text is valid as plain lines, so notes could not be told from prompts
        files = [path for path, kind in kinds.items() if kind != "lines"] or list(kinds)
    else:
        files = [path for path, kind in kinds.items() if kind == file_format.name] or list(kinds)
    if not files:
        expected = f"a file, or a folder with files that end in {', '.join(_SUFFIXES)}"
        raise InvalidRequest("prompts", expected=expected, got=str(folder))
    for path in sorted(kinds.keys() - files):
        log.warning("skipped %s; to read it, name it or pass --input-format %s", display_name(path), kinds[path])
    return files


def _read_file(path: Path, file_format: PromptFormat, keep_empty: bool) -> Iterator[Prompt]:
    notes: Counter[str] = Counter()
    first_lines: dict[str, int] = {}
    line = num_prompts = 0

    def note(text: str) -> None:
        if text in notes or len(notes) < _MAX_NOTES:
            notes[text] += 1
            first_lines.setdefault(text, line)

    field = normalise_name(file_format.field)
    answer_field = normalise_name(file_format.answer_field)
    parser = RecordParser(path.stem, field, keep_empty, note, answer_field, file_format.scored)
    with open_text(path, "prompts", "a readable file or folder") as file:
        try:
            for line, record in _records(file, path.suffix.lower(), file_format.name, field):
                if prompt := parser.parse(record, line):
                    num_prompts += 1
                    yield prompt
        except RecordError as error:
            raise file.error(line, expected=error.expected, got=error.got, hint=error.hint) from None
        finally:
            for text, count in notes.items():
                log.warning("%s: %s (%d, the first on line %d)", file.name, text, count, first_lines[text])
    if not num_prompts:
        raise InvalidRequest("prompts", expected="at least one prompt", got=Described(f"none in {path}"))


def _records(file: TextFile, suffix: str, name: str, field: str) -> _Records:
    if name == "auto":
        name = "json" if looks_like_json(file) else _SUFFIXES.get(suffix, "lines")
        if name == "lines" and field:
            name = "csv"
        elif name == "lines":
            _require_plain_lines(file)
    if name == "json":
        return json_records(file)
    return _table_records(file, field) if name == "csv" else _plain_lines(file)


def _require_plain_lines(file: TextFile) -> None:
    """Any text can be read as plain lines, so a file that resembles another format is ambiguous."""
    for index, (line, splits) in enumerate(first_rows(file, ",;\t|" + NO_SEPARATOR)):
        text = "".join(splits[NO_SEPARATOR])
        if re.match(r"""\{\s*["']""", text):
            hint = "it looks like JSON; pass --input-format json or --input-format lines"
        elif any(_is_header(cells, PROMPT_FIELDS) and (index == 0 or len(cells) > 1) for cells in splits.values()):
            hint = "it looks like the header of a table; pass --input-format csv or --input-format lines"
        else:
            continue
        raise file.error(line, expected="a prompt", got=text, hint=hint)


def _plain_lines(file: TextFile) -> _Records:
    for number, line in file.lines():
        if "\0" in line:
            raise file.error(number, expected="text", got=Described("a NUL character"))
        if text := line.strip():
            yield number, text


def _is_header(cells: list[str], names: tuple[str, ...]) -> bool:
    # A sentence that is split at its commas may also have a cell such as "question?".
    return any(normalise_name(cell) in names and not cell.endswith((".", "?", "!")) for cell in cells)


def _find_header(file: TextFile, field: str) -> tuple[int, str, list[str]]:
    """Return the line, the separator and the cells of the first row that names a prompt column."""
    above: list[tuple[int, list[str]]] = []
    for line, splits in first_rows(file):
        headers = {
            key: cells for key, cells in splits.items() if _is_header(cells, (field,) if field else PROMPT_FIELDS)
        }
        if headers:
            separator = max(headers, key=lambda key: len(headers[key]))
            if above:
                log.warning("%s: skipped the text above the header on line %d", file.name, line)
            return line, separator if len(headers[separator]) > 1 else NO_SEPARATOR, headers[separator]
        above.append((line, max(splits.values(), key=len)))
    line, cells = above[0] if above else (1, [])
    expected = "a header with the column that --input-field names" if field else "a header with a column named prompt"
    hint = f"{FIELD_HINT}, or pass --input-format lines if each line is a prompt"
    raise file.error(line, expected=expected, got=cells, hint=hint)


def _table_records(file: TextFile, field: str) -> _Records:
    if not file.head.strip():
        return
    header_line, separator, header = _find_header(file, field)
    names = [normalise_name(cell) for cell in header]
    if repeated := [name for name in ((field,) if field else PROMPT_FIELDS) if names.count(name) > 1]:
        raise file.error(header_line, expected=f"one column named {repeated[0]}", got=header, hint="rename the others")
    names = _distinct(names)
    for row in read_rows(file, separator, header_line + 1, strict=True):
        cells = [cell if "\n" in cell else cell.strip() for cell in row.cells]  # indentation matters in code
        if any(cells[len(names) :]):
            hint = "put text that contains the separator in quotation marks"
            raise file.error(row.line, expected=f"{len(names)} cells, as in the header", got=len(cells), hint=hint)
        if cells != header:  # concatenated files repeat it
            cells += [""] * (len(names) - len(cells))
            yield row.line, {name: _cell_value(name, cell) for name, cell in zip(names, cells, strict=False)}


def _distinct(names: list[str]) -> list[str]:
    """Give the earlier of two columns of one name another spelling, so that a conflict between them can be seen."""
    last = {name: index for index, name in enumerate(names)}
    return [name if last[name] == index else f"{name} " for index, name in enumerate(names)]


def _cell_value(name: str, cell: str) -> object:
    """A table holds a list of turns or messages as JSON."""
    if name in CHAT_FIELDS:
        with suppress(ValueError, RecursionError):
            return json.loads(cell)
    return cell or None
