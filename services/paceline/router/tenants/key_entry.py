"""The settings of one API key. Errors quote only known field names, since any other text may be a misplaced key."""

import difflib
from collections.abc import Mapping

from pydantic import Field, ValidationError

from paceline.common.config.base import StrictConfig
from paceline.common.config.expectations import describe_expected
from paceline.common.config.loading import expand_env
from paceline.common.config.values import find_mistakes
from paceline.common.files.strict_yaml import Node
from paceline.common.types.errors import Described, InvalidRequest
from paceline.common.types.requests import TENANT_PATTERN, Budget, Quota

MAX_WEIGHT = 1000
MAX_RATE = 10**12
MAX_BUDGET = 10**15  # exact as a Redis score
ORDER_HINT = "write KEY: TENANT"
_PER_KEY_FIELDS = ("admin", "requests_per_minute", "tokens_per_minute")


class KeyEntry(StrictConfig):
    tenant: str = Field(pattern=f"^{TENANT_PATTERN}$")
    admin: bool = False
    weight: int = Field(1, ge=1, le=MAX_WEIGHT)
    max_sessions: int | None = Field(None, ge=1)
    max_waiting: int | None = Field(None, ge=0)
    requests_per_minute: int | None = Field(None, ge=1, le=MAX_RATE)
    tokens_per_minute: int | None = Field(None, ge=1, le=MAX_RATE)
    tokens_per_day: int | None = Field(None, ge=0, le=MAX_BUDGET)
    tokens_per_month: int | None = Field(None, ge=0, le=MAX_BUDGET)
    responses_per_day: int | None = Field(None, ge=0, le=MAX_BUDGET)
    responses_per_month: int | None = Field(None, ge=0, le=MAX_BUDGET)
    max_output_tokens: int | None = Field(None, ge=1, le=MAX_RATE)
    models: frozenset[str] | None = None

    def quota(self) -> Quota:
        budgets = tuple(
            Budget(unit, period, limit)
            for unit in ("tokens", "responses")
            for period in ("day", "month")
            if (limit := getattr(self, f"{unit}_per_{period}")) is not None
        )
        return Quota(self.weight, self.max_sessions, self.max_waiting, self.models, self.max_output_tokens, budgets)

    def quota_differences(self, other: KeyEntry) -> list[str]:
        """Return the fields that differ although they belong to the tenant."""
        return [name for name, value in self if name not in _PER_KEY_FIELDS and value != getattr(other, name)]


def parse_entry(node: Node, defaults: Mapping[str, object]) -> KeyEntry:
    """Raises InvalidRequest. Its ``field`` is as in the file: it serves to find the line, and must not be shown."""
    value = node.plain(as_text=True)
    fields = value if isinstance(value, dict) else {"tenant": value}
    if unknown := [name for name in fields if name not in KeyEntry.model_fields]:
        similar = difflib.get_close_matches(unknown[0][:64].lower(), KeyEntry.model_fields, n=1)
        expected = f"a tenant with known fields ({', '.join(KeyEntry.model_fields)})"
        got = Described(f"an unknown field that resembles {similar[0]}" if similar else "an unknown field")
        raise InvalidRequest(unknown[0], expected="a known field" if similar else expected, got=got)
    for name, text in fields.items():
        try:
            fields[name] = expand_env({name: text})[name]
        except InvalidRequest:
            expected = f"a variable that is set for {name}"
            raise InvalidRequest(name, expected=expected, got=Described("an unset one")) from None
    for mistake in find_mistakes(fields, KeyEntry):
        raise _invalid(str(mistake.path[0]), mistake.expected, fields)
    try:
        return KeyEntry.model_validate({**defaults, **fields})
    except ValidationError as error:
        first = error.errors()[0]
        expected = describe_expected(first)
        if first["type"] == "int_parsing":
            expected += " in plain digits, such as 200000"
        elif first["loc"][0] == "models":
            expected = "a list of names, such as [small]"
        raise _invalid(str(first["loc"][0]), expected, fields) from None


def _invalid(name: str, expected: str, fields: Mapping[str, object]) -> InvalidRequest:
    got = Described("another value" if fields.get(name) else "no value")
    if name == "tenant":
        expected = "a tenant of at most 64 letters, digits and . _ -"
        return InvalidRequest(name, expected=expected, got=got, hint=ORDER_HINT if list(fields) == [name] else "")
    return InvalidRequest(name, expected=f"{name} to be {expected}", got=got)
