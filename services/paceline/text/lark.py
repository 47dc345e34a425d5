"""Builds pieces of grammars in llguidance's Lark dialect."""

import json
import re
from collections.abc import Mapping
from typing import Any

from paceline.common.runtime.strict_json import parse_json
from paceline.common.types.params import Grammar, GrammarKind

ANYTHING = "(?s:.*)"  # a regex
# A model that may emit arbitrary whitespace can loop on it, and forced tokens are drafted for free.
FIXED_SPACING: Mapping[str, Any] = {"whitespace_flexible": False, "item_separator": ", ", "key_separator": ": "}
JSON_SPACE = r" |\n[ \t]{0,40}"  # JSON may be compact or indented
# llguidance 1.7 repeats a whitespace pattern without limit, so the whitespace is part of the separators.
FLEXIBLE_SPACING: Mapping[str, Any] = {
    "whitespace_flexible": False,
    "item_separator": f",({JSON_SPACE})?",
    "key_separator": f":({JSON_SPACE})?",
}
_REGEX_SYNTAX = re.compile(r"[\\.+*?()|\[\]{}^$/]")
_ESCAPE_OR_DELIMITER = re.compile(r"\\(?s:.)|[/\n\r]")
_DELIMITER_ESCAPES = {"/": r"\/", "\n": r"\n", "\r": r"\r", "\\\n": r"\n"}


def literal(text: str) -> str:
    """Return a string literal. Lark's use JSON syntax."""
    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def escape(text: str) -> str:
    """Return a regex that matches ``text``, which has no line break, and that may stand between slashes."""
    return _REGEX_SYNTAX.sub(r"\\\g<0>", text)


def embed(grammar: Grammar, spacing: Mapping[str, Any] = FLEXIBLE_SPACING) -> str:
    """Return the body of a rule that matches what ``grammar`` does. Raises InvalidRequest for malformed JSON."""
    if grammar.kind is GrammarKind.LARK:
        return f"%lark {{{grammar.source}\n}}"
    if grammar.kind is GrammarKind.REGEX:
        return "/" + _ESCAPE_OR_DELIMITER.sub(lambda m: _DELIMITER_ESCAPES.get(m[0], m[0]), grammar.source) + "/"
    schema = parse_json(grammar.source.encode(), "grammar.json_schema")  # it is unchecked if it was sent as text
    schema = {} if schema is True else schema
    schema = {"x-guidance": spacing, **schema} if isinstance(schema, dict) else schema
    return "%json " + dump_schema(schema)


def dump_schema(schema: object) -> str:
    """Serialise a schema on one line. A lone surrogate stays escaped, and the compiler reports it."""
    return json.dumps(schema, ensure_ascii=False).encode(errors="backslashreplace").decode()
