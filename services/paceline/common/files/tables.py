"""Streams the rows of a CSV file, and finds its separator and header.

``csv.Sniffer`` cannot do that: it fails on a title above the header and on a single column.
"""

import csv
import re
import unicodedata
from collections.abc import Iterator, Sequence
from functools import lru_cache
from itertools import islice
from typing import NamedTuple

from paceline.common.files.text import MAX_RECORD_CHARS, TextFile

SEPARATORS = ",;\t|"
NO_SEPARATOR = "\x1f"  # for a table of one column, whose commas are text
MAX_HEADER_ROW = 30  # counting only rows that are not empty
MAX_ROW_LINES = 500_000
_MAX_NAME_CHARS = 128
_QUOTE_HINT = "check for a quotation mark that is not closed"


class Row(NamedTuple):
    line: int
    cells: list[str]
    lines: list[str]  # as in the file; several if a quoted cell contains line breaks


def normalise_name(name: str) -> str:
    """Reduce a column or field name to lower-case letters and digits, so that its spelling does not matter."""
    return _normalise(name[:_MAX_NAME_CHARS])


@lru_cache(maxsize=1024)
def _normalise(name: str) -> str:
    return re.sub(r"[\W_]", "", unicodedata.normalize("NFKC", name).casefold())


def first_rows(file: TextFile, separators: Sequence[str] = SEPARATORS) -> Iterator[tuple[int, dict[str, list[str]]]]:
    """Yield the lines that may be the header, each with its cells under every separator."""
    _raise_field_limit()
    lines = ((number, line) for number, line in enumerate(file.head.split("\n"), 1) if line.strip(f' "{SEPARATORS}'))
    for number, line in islice(lines, MAX_HEADER_ROW):
        if not re.fullmatch(r'"?sep=."?', line):  # Excel's way to declare the separator
            yield number, {separator: split_line(line, separator) for separator in separators}


def split_line(line: str, separator: str) -> list[str]:
    return [cell.strip() for cell in next(csv.reader([line], delimiter=separator, skipinitialspace=True), [])]


def read_rows(file: TextFile, separator: str, first_line: int, *, strict: bool) -> Iterator[Row]:
    """Yield the rows from ``first_line`` on that are not empty. ``strict`` refuses misplaced quotation marks."""
    _raise_field_limit()
    start, lines, num_chars = first_line, list[str](), 0

    def feed() -> Iterator[str]:
        nonlocal num_chars
        for number, line in file.lines():
            if number >= first_line:
                lines.append(line)
                if (num_chars := num_chars + len(line) + 1) > MAX_RECORD_CHARS or len(lines) > MAX_ROW_LINES:
                    raise file.too_long(start, f"a row may span {MAX_ROW_LINES:,} lines; {_QUOTE_HINT}")
                yield line + "\n"

    try:
        for cells in csv.reader(feed(), delimiter=separator, skipinitialspace=True, strict=strict):
            if "".join(cells).strip():
                yield Row(start, cells, lines)
            start, lines, num_chars = start + len(lines), [], 0
    except csv.Error as error:
        raise file.error(start, expected="a CSV row", got=lines[0], hint=_QUOTE_HINT) from error


def _raise_field_limit() -> None:
    """The csv module has only a process-wide limit. ``read_rows`` applies its own to whole rows."""
    csv.field_size_limit(max(csv.field_size_limit(), MAX_RECORD_CHARS))
