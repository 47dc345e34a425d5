"""Strict JSON parsing for untrusted input.

Unlike ``json.loads``, it rejects duplicate keys and whatever could not be serialised again: NaN, Infinity, numbers that
overflow a float, and nesting near the interpreter's recursion limit.
"""

import json
import math
from collections.abc import Sequence
from typing import Any, NoReturn

from paceline.common.types.errors import InvalidRequest, reason_of

MAX_DEPTH = 256
_REASON_CHARS = 160


def parse_json(content: bytes | bytearray, field: str) -> Any:
    """Parse JSON, raising InvalidRequest for ``field`` if it is invalid."""
    try:
        value = json.loads(content, object_pairs_hook=_object, parse_float=_float, parse_constant=_refuse_constant)
        _check_depth(value)
    except (ValueError, RecursionError) as error:
        raise InvalidRequest(field, problem=f"it is not valid JSON: {reason_of(error)[:_REASON_CHARS]}") from None
    return value


def _check_depth(value: Any) -> None:
    level = [value]
    for _ in range(MAX_DEPTH + 1):
        containers = [node for node in level if type(node) in (dict, list)]
        if not containers:
            return
        level = [child for node in containers for child in (node.values() if isinstance(node, dict) else node)]
    raise ValueError(f"it has more than {MAX_DEPTH} levels of nesting")


def _float(text: str) -> float:
    if math.isinf(value := float(text)):
        raise ValueError(f"a number is too large for a 64-bit float: {text}")
    return value


def _object(members: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    value = dict(members)
    if len(value) != len(members):
        raise ValueError("an object has a duplicate key")
    return value


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not a valid JSON number")
