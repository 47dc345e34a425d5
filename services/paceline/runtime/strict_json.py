"""Strict JSON parsing for untrusted input. Unlike ``json.loads``, it rejects NaN, Infinity and duplicate keys."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, NoReturn

from paceline.types.errors import InvalidRequest

_HINT_CHARS = 160


def parse_json(content: bytes, field: str) -> Any:
    """Parse JSON, raising InvalidRequest for ``field`` if it is invalid."""
    try:
        return json.loads(content, object_pairs_hook=_object, parse_constant=_refuse_constant)
    except (ValueError, RecursionError) as error:
        hint = str(error)[:_HINT_CHARS]
        raise InvalidRequest(field, expected="valid JSON", got=type(error).__name__, hint=hint) from None


def _object(members: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    value = dict(members)
    if len(value) != len(members):
        raise ValueError("an object has a duplicate key")
    return value


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a valid JSON number")
