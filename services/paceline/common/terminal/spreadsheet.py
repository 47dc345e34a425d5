"""CSV in which text cannot become a formula or a terminal control sequence."""

import csv
import io
import unicodedata
from collections.abc import Iterable, Sequence

from paceline.common.terminal.table import printable

_FORMULA_STARTS = ("=", "+", "-", "@")
_SEPARATORS = ",;"  # a spreadsheet that expects the other one splits a cell there, even within quotes


def csv_text(rows: Iterable[Sequence[object]]) -> str:
    output = io.StringIO()
    writer = csv.writer(output, lineterminator="\n")
    writer.writerows([_inert(cell) if isinstance(cell, str) else cell for cell in row] for row in rows)
    return output.getvalue()


def _inert(text: str) -> str:
    """Put an apostrophe before each character that could start a formula."""
    characters, at_cell_start = [], True
    for character in printable(text):
        if at_cell_start and unicodedata.normalize("NFKC", character).startswith(_FORMULA_STARTS):
            characters.append("'")
        at_cell_start = character in _SEPARATORS or (at_cell_start and character in ' "')
        characters.append(character)
    return "".join(characters)
