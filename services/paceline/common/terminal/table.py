"""Plain-text tables that are easy to parse in a pipe and contain no terminal control sequences."""

import sys
from collections.abc import Iterable, Sequence

from paceline.common.runtime.programs.locales import encode_output


def printable(text: str, allowed: str = "") -> str:
    """Escape control characters, except those in ``allowed``."""
    return "".join(char if char.isprintable() or char in allowed else ascii(char)[1:-1] for char in text)


def _as_printed(text: str) -> str:
    """Substitutes for the characters that stdout lacks are longer, so they must be in place before the alignment."""
    encoding = sys.stdout.encoding or "utf-8"
    return encode_output(printable(text), encoding).decode(encoding)


def table(rows: Iterable[Sequence[object]]) -> str:
    cells = [[_as_printed(str(cell)) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in cells)
