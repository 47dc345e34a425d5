"""Parses structured output options: OpenAI's ``response_format`` and vLLM's ``structured_outputs``.

vLLM's older ``guided_*`` fields are equivalent to the keys of ``structured_outputs``. Grammars use Lark syntax. The
verifier compiles the schema, regex or grammar, and reports if it is malformed.
"""

import json
from collections.abc import Mapping, Sequence

from paceline.common.types.errors import Described, InvalidRequest, Unsupported, fields_of
from paceline.common.types.json_schema import unwrap_schema, unwrap_schema_text
from paceline.common.types.params import Grammar, GrammarKind
from paceline.router.validation import parse_text
from paceline.text.lark import literal

MAX_CHOICE_STRINGS = 1024
_ANY_OBJECT = {"type": "object"}
_SCHEMA_FIELDS = {"name", "description", "schema", "strict"}  # schemas are enforced regardless of "strict"


def parse_grammar(
    response_format: Mapping[str, object] | None,
    structured_outputs: Mapping[str, object] | None,
    guided: Mapping[str, object],
) -> tuple[str, Grammar | None]:
    """Return the field that specifies a grammar, if any, and that grammar. ``guided`` has the ``guided_*`` fields."""
    options = [("response_format", _parse_response_format(response_format))]
    for key, value in (structured_outputs or {}).items():
        field = f"structured_outputs.{key}"
        options.append((field, _parse_option(key, value, field)))
    options += [(name, _parse_option(name.removeprefix("guided_"), value, name)) for name, value in guided.items()]
    found = [(field, grammar) for field, grammar in options if grammar is not None]
    if len(found) > 1:
        names = ", ".join(field for field, _ in found)
        raise InvalidRequest(found[1][0], expected="one kind of structured output", got=Described(names))
    return found[0] if found else ("", None)


def _parse_response_format(value: Mapping[str, object] | None) -> Grammar | None:
    if value is None or value == {"type": "text"}:
        return None
    if value == {"type": "json_object"}:
        return _schema_grammar(_ANY_OBJECT, "response_format")
    kind = value.get("type")
    if kind in ("json_object", "json_schema") and set(value) == {"type", "schema"}:  # llama.cpp's form
        return _schema_grammar(value["schema"], "response_format.schema")
    if isinstance(kind, str) and kind not in ("text", "json_object", "json_schema"):
        raise Unsupported("response_format.type", got=kind, hint="use json_schema, json_object or text")
    if kind != "json_schema" or set(value) != {"type", "json_schema"}:
        expected = '{"type": "json_schema", "json_schema": …}, {"type": "json_object"} or {"type": "text"}'
        raise InvalidRequest("response_format", expected=expected, got=fields_of(value))
    spec = value["json_schema"]
    if not isinstance(spec, Mapping) or not spec.keys() <= _SCHEMA_FIELDS:
        raise InvalidRequest("response_format.json_schema", expected='{"name": …, "schema": …}', got=spec)
    return _schema_grammar(spec.get("schema", _ANY_OBJECT), "response_format.json_schema.schema")


def _parse_option(key: str, value: object, field: str) -> Grammar | None:
    if value is None or value is False:  # a vLLM option that is turned off
        return None
    match key:
        case "json":
            return _schema_grammar(value, field)
        case "json_object":
            if value is not True:
                raise InvalidRequest(field, expected="true or false", got=value)
            return _schema_grammar(_ANY_OBJECT, field)
        case "regex":
            return _grammar(GrammarKind.REGEX, value, field)
        case "choice":
            return _choice_grammar(value, field)
        case "grammar":
            return _grammar(GrammarKind.LARK, value, field)
    hint = "use json, json_object, regex, choice or grammar"
    raise Unsupported(field, got=value, problem="this kind of structured output is not supported", hint=hint)


def _schema_grammar(value: object, field: str) -> Grammar:
    """Accept a JSON schema either as a value or as JSON text."""
    if isinstance(value, str):
        source = _grammar(GrammarKind.JSON_SCHEMA, value, field).source  # its length is checked before it is parsed
        return _grammar(GrammarKind.JSON_SCHEMA, unwrap_schema_text(source), field)
    if not isinstance(value, Mapping | bool):
        raise InvalidRequest(field, expected="a JSON schema", got=value)
    schema = unwrap_schema(value)
    try:
        text = json.dumps(schema, ensure_ascii=False)  # unsorted, because the output follows the order of properties
    except RecursionError:
        raise InvalidRequest(field, expected="a JSON schema", got=Described("one that is nested too deeply")) from None
    return _grammar(GrammarKind.JSON_SCHEMA, text, field)


def _choice_grammar(value: object, field: str) -> Grammar:
    """Build a Lark rule that matches one of the given strings."""
    if not isinstance(value, Sequence) or isinstance(value, str) or not 0 < len(value) <= MAX_CHOICE_STRINGS:
        raise InvalidRequest(field, expected=f"a list of 1 to {MAX_CHOICE_STRINGS} strings", got=value)
    texts = [parse_text(text, field) for text in value]
    if not all(texts):
        raise InvalidRequest(field, expected="non-empty strings", got=Described("an empty string"))
    return _grammar(GrammarKind.LARK, "start: " + " | ".join(map(literal, texts)), field)


def _grammar(kind: GrammarKind, source: object, field: str) -> Grammar:
    try:
        return Grammar(kind, parse_text(source, field))
    except InvalidRequest as error:
        raise error.renamed(field) from None
