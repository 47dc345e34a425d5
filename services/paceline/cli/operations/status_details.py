"""Lays out a router's status for ``paceline status --details``, whatever fields its release has."""

import json
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from paceline.common.terminal.table import printable

_INDENT = "  "


def detail_lines(name: str, values: Mapping[str, Any], width: int) -> Iterator[str]:
    """Yield a paragraph of KEY=VALUE pairs for each object, without its empty fields."""
    pairs = [f"{key}={_format(value)}" for key, value in values.items() if _is_shown_inline(value)]
    if pairs:
        yield from _wrap([printable(part) for part in (f"{name}:", *pairs)], width)
    for key, value in values.items():
        if isinstance(value, dict):
            yield from detail_lines(f"{name}.{key}", value, width)
        elif _is_list_of_objects(value):
            for index, item in enumerate(value):
                yield from detail_lines(f"{name}.{key}[{index}]", item, width)


def _is_list_of_objects(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(item, dict) for item in value)


def _is_shown_inline(value: Any) -> bool:
    return value not in (None, "") and not isinstance(value, dict) and not _is_list_of_objects(value)


def _format(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:g}"
    if isinstance(value, str):
        return f'"{value}"' if " " in value else value
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def _wrap(parts: Sequence[str], width: int) -> Iterator[str]:
    """Break only between parts, so that an address can be copied and searched for."""
    line = parts[0]
    for part in parts[1:]:
        if len(line) + 1 + len(part) > width:
            yield line
            line = _INDENT + part
        else:
            line += f" {part}"
    yield line
