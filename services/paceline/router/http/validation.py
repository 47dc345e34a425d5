"""Validators for the values in request bodies. Each raises an InvalidRequest that names the offending field."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeVar

from pydantic import BaseModel, ConfigDict, ValidationError

from paceline.types.errors import InvalidRequest

MAX_NESTING_DEPTH = 32  # for JSON values that are passed on uninterpreted


class StrictBody(BaseModel):
    """A request model that rejects unknown fields and does not coerce types."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)


ModelT = TypeVar("ModelT", bound=BaseModel)


def validate(model: type[ModelT], values: Mapping[str, Any], prefix: str = "") -> ModelT:
    """Build ``model`` from ``values``. An error names the first invalid field, preceded by ``prefix``."""
    try:
        return model.model_validate(values)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        field = prefix + (".".join(str(part) for part in first["loc"]) or "body")
        if first["type"] == "extra_forbidden":
            raise InvalidRequest(field, expected="a known field", got=field) from None
        # Reword pydantic's "Input should be a valid integer" so that it can follow "expected".
        expected = first["msg"].removeprefix("Input should be ").replace("Field required", "a value")
        got = "nothing" if first["type"] == "missing" else first["input"]
        raise InvalidRequest(field, expected=expected, got=got) from None


def parse_text(value: object, field: str) -> str:
    """Require a string that can be encoded as UTF-8. JSON also allows lone surrogates, which cannot."""
    if not isinstance(value, str):
        raise InvalidRequest(field, expected="a string", got=value)
    try:
        value.encode("utf-8")
    except UnicodeEncodeError:
        raise InvalidRequest(field, expected="valid Unicode text", got="a lone surrogate") from None
    return value


def parse_token_ids(value: object, field: str) -> tuple[int, ...]:
    if not isinstance(value, list):
        raise InvalidRequest(field, expected="a list of token ids", got=value)
    for token in value:
        if type(token) is not int or not 0 <= token < 2**32:
            raise InvalidRequest(field, expected="token ids (integers from 0 to 2^32 - 1)", got=token)
    return tuple(value)


def require_shallow(value: object, field: str) -> None:
    level: Sequence[object] = [value]
    for _ in range(MAX_NESTING_DEPTH):
        level = [child for node in level for child in _children(node)]
        if not level:
            return
    raise InvalidRequest(field, expected=f"at most {MAX_NESTING_DEPTH} levels of nesting", got="more")


def _children(value: object) -> Sequence[object]:
    if isinstance(value, dict):
        return list(value.values())
    return value if isinstance(value, list) else ()
