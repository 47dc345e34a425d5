"""Plain-text tables that are easy to parse in a pipe and contain no terminal control sequences."""

from __future__ import annotations

from collections.abc import Iterable, Sequence


def printable(text: str, allowed: str = "") -> str:
    """Escape control characters, except those in ``allowed``."""
    return "".join(each if each.isprintable() or each in allowed else ascii(each)[1:-1] for each in text)


def table(rows: Iterable[Sequence[object]]) -> str:
    cells = [[printable(str(each)) for each in row] for row in rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in cells)
