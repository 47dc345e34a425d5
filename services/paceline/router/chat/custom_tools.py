"""OpenAI's custom tools, which take free text. The model sees each as a function with one string argument."""

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from paceline.common.runtime.strict_json import parse_json
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import Grammar, GrammarKind
from paceline.router.validation import parse_text

_ARGUMENT = "input"
_PARAMETERS = {
    "type": "object",
    "properties": {_ARGUMENT: {"type": "string", "description": "The tool's whole input, as plain text."}},
    "required": [_ARGUMENT],
    "additionalProperties": False,
}


def as_function(custom: object, field: str) -> tuple[dict[str, Any], Grammar | None]:
    """Return the function that stands for a custom tool, and the grammar of its input.

    Its name and other fields are checked with all functions.
    """
    if not isinstance(custom, dict) or "parameters" in custom:
        raise InvalidRequest(field, expected='{"name": …, "description": …, "format": …}', got=custom)
    function = {name: value for name, value in custom.items() if name != "format"}
    if grammar := _parse_format(custom.get("format"), f"{field}.format"):
        description = parse_text(custom.get("description") or "", f"{field}.description")
        description += f"\nThe input must match this {grammar.kind.value} grammar:\n{grammar.source}"
        function |= {"description": description.lstrip(), "strict": True}
    return function | {"parameters": _PARAMETERS}, grammar


def _parse_format(form: object, field: str) -> Grammar | None:
    if form is None or form == {"type": "text"}:
        return None
    grammar = form.get("grammar", form) if isinstance(form, dict) else None  # only chat completions nest it
    if not isinstance(grammar, Mapping) or grammar.get("syntax") not in ("lark", "regex"):
        raise InvalidRequest(field, expected="the type text, or a grammar with the syntax lark or regex", got=form)
    definition = parse_text(grammar.get("definition"), f"{field}.definition")
    try:
        return Grammar(GrammarKind(grammar["syntax"]), definition)
    except InvalidRequest as error:
        raise error.renamed(f"{field}.definition") from None


def arguments_of(text: object, field: str) -> str:
    return json.dumps({_ARGUMENT: parse_text(text, field)}, ensure_ascii=False)


def input_of(arguments: str) -> str:
    """Return a call's input. Arguments of any other shape are passed on as written, for the tool to report."""
    with suppress(InvalidRequest):
        value = parse_json(arguments.encode(), "arguments")
        if isinstance(value, dict) and value.keys() == {_ARGUMENT}:
            return parse_text(value[_ARGUMENT], "arguments")
    return arguments
