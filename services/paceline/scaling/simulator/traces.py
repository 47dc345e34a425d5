"""Reads request traces: CSV, or JSON lines with the fields of Mooncake's traces."""

from __future__ import annotations

import csv
import json
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from paceline.types.errors import InvalidRequest

MAX_TOKENS = 1 << 20
_COLUMNS = f"a time (ISO 8601 or seconds), prompt tokens and output tokens, up to {MAX_TOKENS}"
_FIELDS = f"a JSON object with timestamp (in ms), input_length and output_length, up to {MAX_TOKENS}"

_Row = tuple[float, int, int]


def read_trace(path: Path) -> tuple[NDArray[np.float64], NDArray[np.int64], NDArray[np.int64]]:
    """Return seconds since the first request, prompt tokens and output tokens. Raises InvalidRequest for a bad line."""
    try:
        text = path.read_text(encoding="utf-8-sig")
    except (OSError, UnicodeError) as error:
        expected = "a UTF-8 file of CSV or JSON lines"
        raise InvalidRequest("workload.trace", expected=expected, got=str(path), hint=str(error)) from error
    read_rows = _json_rows if text.lstrip().startswith("{") else _csv_rows
    rows = sorted(read_rows(path.name, text.split("\n")))
    if not rows:
        raise InvalidRequest("workload.trace", expected=f"lines of {_COLUMNS}", got=f"none in {path}")
    times, prompt_tokens, output_tokens = np.array(rows).T
    return times - times[0], prompt_tokens.astype(np.int64), output_tokens.astype(np.int64)


def _csv_rows(name: str, lines: Sequence[str]) -> Iterator[_Row]:
    delimiter = max(",;\t", key=lines[0].count)
    for number, cells in enumerate(csv.reader(lines, delimiter=delimiter), 1):
        header = number == 1 and not any(cell.strip().isdecimal() for cell in cells)
        try:
            if "".join(cells).strip() and not header:
                time, prompt, output = map(str.strip, cells[:3])
                seconds = datetime.fromisoformat(time).timestamp() if ":" in time else float(time.replace(",", "."))
                yield _row(seconds, int(prompt), int(output))
        except ValueError:
            raise InvalidRequest(f"{name}, line {number}", expected=_COLUMNS, got=delimiter.join(cells)) from None


def _json_rows(name: str, lines: Sequence[str]) -> Iterator[_Row]:
    for number, line in enumerate(lines, 1):
        try:
            if line.strip():
                request = json.loads(line)
                yield _row(
                    float(request["timestamp"]) / 1e3, int(request["input_length"]), int(request["output_length"])
                )
        except (ValueError, TypeError, KeyError, OverflowError, RecursionError):
            raise InvalidRequest(f"{name}, line {number}", expected=_FIELDS, got=line) from None


def _row(seconds: float, prompt_tokens: int, output_tokens: int) -> _Row:
    if not (np.isfinite(seconds) and 0 <= prompt_tokens <= MAX_TOKENS and 0 <= output_tokens <= MAX_TOKENS):
        raise ValueError(seconds)
    return seconds, max(1, prompt_tokens), max(1, output_tokens)
