"""Plain-text tables that are easy to parse in a pipe and contain no terminal control sequences."""

from __future__ import annotations

from collections.abc import Iterable, Sequence


def printable(text: str, allowed: str = "") -> str:
    """Escape control characters, except those in ``allowed``."""
    return "".join(char if char.isprintable() or char in allowed else ascii(char)[1:-1] for char in text)


def table(rows: Iterable[Sequence[object]]) -> str:
    cells = [[printable(str(cell)) for cell in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in cells)
