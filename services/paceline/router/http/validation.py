"""Validators for the values in request bodies. Each raises an InvalidRequest that names the offending field."""

from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel, ConfigDict, ValidationError

from paceline.common.config.expectations import describe_expected
from paceline.common.types.errors import InvalidRequest
from paceline.router.validation import UNKNOWN_PARAMETER, missing

_JSON_TYPES = {"string_type": "a string", "dict_type": "an object", "model_type": "an object"}


class StrictBody(BaseModel):
    """A request model that rejects unknown fields and does not coerce types."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)


def validate[ModelT: BaseModel](model: type[ModelT], values: Mapping[str, Any], prefix: str = "") -> ModelT:
    """Build ``model`` from ``values``. An error names the first invalid field, preceded by ``prefix``."""
    try:
        return model.model_validate(values)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        field = prefix + (".".join(str(part) for part in first["loc"]) or "body")
        if first["type"] == "extra_forbidden":
            raise InvalidRequest(field, problem="this field is unknown", code=UNKNOWN_PARAMETER) from None
        if first["type"] == "missing":
            raise missing(field) from None
        expected = _JSON_TYPES.get(first["type"]) or describe_expected(first)
        code = "invalid_type" if first["type"].endswith("_type") else ""
        raise InvalidRequest(field, expected=expected, got=first["input"], code=code) from None


def parse_token_ids(value: object, field: str) -> tuple[int, ...]:
    if not isinstance(value, list):
        raise InvalidRequest(field, expected="a list of token ids", got=value)
    for token in value:
        if type(token) is not int or not 0 <= token < 2**32:
            raise InvalidRequest(field, expected="token ids (integers from 0 to 2^32 - 1)", got=token)
    return tuple(value)
