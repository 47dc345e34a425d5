"""Grammars that constrain tool-call arguments to the tools' JSON schemas.

The syntax is llguidance's Lark dialect. Each schema is embedded whole, so its internal references resolve. Calls use
the generic ``formats.JSON`` format with fixed whitespace: a model that may emit arbitrary whitespace can loop on it,
and forced tokens are drafted for free.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any

MAX_CALLS = 16  # per constrained output; a small model might otherwise never stop
SPACING = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
# Any text that does not start like a list of calls.
_ANY_TEXT = r"/(.|\n)*/ & ~/\[\{\"name\"(.|\n)*/"


def call_grammar(schemas: Mapping[str, Mapping[str, Any]], *, max_calls: int = MAX_CALLS) -> str:
    """Return a grammar for 1 to ``max_calls`` calls. ``schemas`` maps tool names to argument schemas."""
    return "\n".join(["start: calls", *_rules(schemas, max_calls)])


def call_or_text_grammar(schemas: Mapping[str, Mapping[str, Any]], *, max_calls: int = MAX_CALLS) -> str:
    return "\n".join(["start: TEXT | calls", f"TEXT: {_ANY_TEXT}", *_rules(schemas, max_calls)])


def call_or_value_grammar(schemas: Mapping[str, Mapping[str, Any]], schema: str, *, max_calls: int = MAX_CALLS) -> str:
    return "\n".join(["start: value | calls", f"value: %json {schema}", *_rules(schemas, max_calls)])


def _rules(schemas: Mapping[str, Mapping[str, Any]], max_calls: int) -> Sequence[str]:
    # The start of a call is a single literal, so that it wins the longest match against free text.
    more = f' (", {{\\"name\\": " call){{0,{max_calls - 1}}}' if max_calls > 1 else ""
    rules = [f'calls: "[{{\\"name\\": " call{more} "]"', "call: " + " | ".join(f"call{i}" for i in range(len(schemas)))]
    for number, (name, schema) in enumerate(schemas.items()):
        # JSON Schema allows undeclared properties by default, but a function cannot use them.
        closed = {"additionalProperties": False} if "properties" in schema and "allOf" not in schema else {}
        schema_json = json.dumps({"x-guidance": SPACING, **closed, **schema, "type": "object"}, ensure_ascii=False)
        rules += [f'call{number}: "\\"{name}\\", \\"arguments\\": " arguments{number} "}}"']
        rules += [f"arguments{number}: %json {schema_json}"]
    return rules
