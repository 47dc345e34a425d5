"""Words pydantic's errors as noun phrases that can follow "expected"."""

import re

from pydantic_core import ErrorDetails

_TYPE_NAMES = {
    "int": "a whole number",
    "float": "a number",
    "finite": "a number",
    "decimal": "a number",
    "bool": "true or false",
    "string": "text",
    "tuple": "a list",
    "list": "a list",
    "dict": "a group of fields",
    "model": "a group of fields",
}
_BOUNDS = {
    "greater_than_equal": ("ge", "{} or more"),
    "greater_than": ("gt", "more than {}"),
    "less_than_equal": ("le", "{} at most"),
    "less_than": ("lt", "less than {}"),
    "too_short": ("min_length", "{} or more items"),
    "too_long": ("max_length", "at most {} items"),
    "string_too_short": ("min_length", "text of {} or more characters"),
    "string_too_long": ("max_length", "text of at most {} characters"),
}
_PREFIX = "Input should be "


def describe_expected(error: ErrorDetails) -> str:
    """Describe the valid values of a field."""
    kind, context, message = error["type"], error.get("ctx", {}), error["msg"]
    if kind in _BOUNDS:
        bound, template = _BOUNDS[kind]
        return template.format(f"{context[bound]:.15g}")
    if kind == "string_pattern_mismatch":
        return _describe_pattern(context["pattern"])
    if kind == "string_unicode":
        return "valid Unicode text"
    if name := _TYPE_NAMES.get(kind.partition("_")[0]):
        return name
    return message.removeprefix(_PREFIX) if message.startswith(_PREFIX) else f"a valid value ({message})"


def _describe_pattern(pattern: str) -> str:
    alternatives = re.fullmatch(r"\^\(([\w|]+)\)(\??)\$", pattern)
    if alternatives is None:
        return f"text of the form {pattern}"
    return " or ".join([*alternatives[1].split("|"), *(["nothing"] if alternatives[2] else [])])
