"""Validates the options of a chat request that are neither messages nor tools."""

import json
from collections.abc import Mapping
from typing import Any, get_args

from paceline.common.types.chat import ReasoningEffort
from paceline.common.types.errors import Described, InvalidRequest, quoted
from paceline.router.validation import parse_text, require_shallow
from paceline.text.chat import RESERVED_TEMPLATE_KWARGS

MAX_TEMPLATE_KWARGS_CHARS = 2**14
EFFORTS: tuple[ReasoningEffort, ...] = get_args(ReasoningEffort)


def parse_effort(value: str, field: str) -> ReasoningEffort:
    for effort in EFFORTS:
        if value == effort:
            return effort
    raise InvalidRequest(field, expected="one of " + ", ".join(EFFORTS), got=value)


def dump_template_kwargs(value: Mapping[str, Any] | None) -> str:
    """Serialise ``chat_template_kwargs`` as JSON. Only the chat template interprets the names."""
    field = "chat_template_kwargs"
    if not value:
        return ""
    if reserved := sorted(value.keys() & RESERVED_TEMPLATE_KWARGS):
        raise InvalidRequest(field, problem=f"the server sets {quoted(reserved[0])} itself", hint="remove it")
    require_shallow(value, field)
    text = parse_text(json.dumps(value, ensure_ascii=False), field)
    if len(text) > MAX_TEMPLATE_KWARGS_CHARS:
        expected = f"at most {MAX_TEMPLATE_KWARGS_CHARS} characters of JSON"
        raise InvalidRequest(field, expected=expected, got=Described(f"{len(text)} characters"))
    return text
