"""Takes a JSON schema out of the objects in which APIs wrap it.

Validators ignore unknown keywords, so a wrapper is itself a valid schema. It allows anything, which no user means.
"""

import json
from typing import Any

# OpenAI's and Anthropic's output formats and tools, and MCP's tools.
_WRAPPING_KEYS = frozenset({
    "response_format", "format", "json_schema", "schema", "function", "parameters", "input_schema", "inputSchema",
})  # fmt: skip
_WRAPPER_TYPES = ("json_schema", "json_object", "function")
_CONSTRAINTS = frozenset({
    "$dynamicRef", "$recursiveRef", "$ref", "additionalItems", "additionalProperties", "allOf", "anyOf", "const",
    "contains", "dependencies", "dependentRequired", "dependentSchemas", "enum", "exclusiveMaximum", "exclusiveMinimum",
    "if", "items", "maxItems", "maxLength", "maxProperties", "maximum", "minItems", "minLength", "minProperties",
    "minimum", "multipleOf", "not", "oneOf", "pattern", "patternProperties", "prefixItems", "properties",
    "propertyNames", "required", "unevaluatedItems", "unevaluatedProperties", "uniqueItems",
})  # fmt: skip


def has_constraints(schema: dict[str, Any]) -> bool:
    """Return whether a schema has a keyword that can reject a value."""
    if "type" in schema and schema["type"] not in _WRAPPER_TYPES:
        return True
    return isinstance(schema.get("format"), str) or not _CONSTRAINTS.isdisjoint(schema)


def unwrap_schema(value: Any) -> Any:
    """Return the schema inside any wrappers, or the value itself if it is not a wrapper."""
    while isinstance(value, dict) and not has_constraints(value):
        wrapped = [value[key] for key in _WRAPPING_KEYS if isinstance(value.get(key), dict | bool)]
        if len(wrapped) != 1:
            break
        (value,) = wrapped
    return value


def unwrap_schema_text(text: str) -> str:
    """As ``unwrap_schema``. Invalid JSON is left to the grammar compiler, which describes the mistake."""
    text = text.removeprefix("\ufeff")  # from a file that the client read as plain UTF-8
    try:
        value = json.loads(text)
        schema = unwrap_schema(value)
        if schema is value:
            return text
        # A lone surrogate stays escaped, as it was.
        return json.dumps(schema, ensure_ascii=False).encode(errors="backslashreplace").decode()
    except ValueError, RecursionError:
        return text
