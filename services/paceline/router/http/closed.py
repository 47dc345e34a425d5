"""Closed models of bodies: a field that nobody knows is refused by name, as is a wrong type."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

from pydantic import BaseModel, ConfigDict, ValidationError

from paceline.types.errors import InvalidRequest


class ClosedBody(BaseModel):
    """Base of them."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)


ModelT = TypeVar("ModelT", bound=BaseModel)


def validate(kind: type[ModelT], values: Mapping[str, Any], path: str = "") -> ModelT:
    """The model of some values. Raises InvalidRequest naming the field, with ``path`` before it."""
    try:
        return kind.model_validate(values)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        field = path + (".".join(str(part) for part in first["loc"]) or "body")
        if first["type"] == "extra_forbidden":
            raise InvalidRequest(field, expected="a field this API knows", got=field) from None
        got = "nothing" if first["type"] == "missing" else first["input"]
        raise InvalidRequest(field, expected=_expectation(str(first["msg"])), got=got) from None


def _expectation(message: str) -> str:
    """pydantic's "Input should be a valid integer" as the end of "expected …"."""
    return message.removeprefix("Input should be ").replace("Field required", "a value")
