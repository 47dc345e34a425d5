"""Argument validators. Each returns its value, or raises InvalidRequestError worded like the server's errors."""

from __future__ import annotations

import math
import operator
from collections.abc import Iterable

from paceline_client._errors import InvalidRequestError

MIN_POSITIVE = math.ulp(0.0)  # As an inclusive lower bound, this means "above 0".
invalid = InvalidRequestError.of_field


def token_ids(field: str, ids: Iterable[int]) -> list[int]:
    checked = []
    for item in ids:
        try:
            value = operator.index(item)  # This also accepts NumPy and PyTorch integers.
        except TypeError:
            value = -1
        if isinstance(item, bool) or not 0 <= value < 2**32:
            raise invalid(field, expected="token ids", got=item)
        checked.append(value)
    return checked


def text(field: str, value: str) -> str:
    """Require a string that encodes as UTF-8. Python may decode invalid bytes to lone surrogates, which do not."""
    if not isinstance(value, str):
        raise invalid(field, expected="text", got=value)
    try:
        value.encode()
    except UnicodeEncodeError as error:
        hint = f"lone surrogate (a split character or an invalid byte) at character {error.start}"
        raise invalid(field, expected="valid UTF-8 text", got=value[error.start], hint=hint) from None
    return value


def real(field: str, value: float, low: float, high: float, expected: str) -> float:
    """Require a number within inclusive bounds."""
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    if not is_number or not low <= value <= high:  # This also rejects NaN.
        raise invalid(field, expected=expected, got=value)
    return value


def boolean(field: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise invalid(field, expected="True or False", got=value)
    return value


def integer(field: str, value: int, low: int, high: float, expected: str) -> int:
    """Require an integer within inclusive bounds."""
    if not isinstance(value, int) or isinstance(value, bool) or not low <= value <= high:
        raise invalid(field, expected=expected, got=value)
    return value
