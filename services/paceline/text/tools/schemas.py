"""Tool schemas within grammars, and their relaxation.

Only the compiler knows which schemas it can enforce, and it runs on the verifier. The router therefore annotates each
schema with its request field and whether it is strict. If the grammar does not compile, the verifier refuses a strict
schema by that field, and replaces any other with the closest approximation that compiles.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from paceline.common.types.errors import InvalidRequest
from paceline.text.lark import FIXED_SPACING, dump_schema
from paceline.text.tools.input_grammar import InputGrammar
from paceline.text.tools.value_types import resolve

_ANNOTATION = "x-paceline"
_VALUE_ANNOTATION = "x-paceline-value"  # a verifier that knows only the other would relax a value to an object
_ANNOTATED = re.compile(rf'(?<=: )%json (\{{"(?:{_ANNOTATION}|{_VALUE_ANNOTATION})": .*)$', re.MULTILINE)
_LENIENT = {"lenient": True, "coerce_one_of": True}  # ignore unknown keywords and formats; read oneOf as anyOf
_DOCUMENTATION = frozenset({"$comment", "default", "description", "examples", "title"})
_SCHEMA_MAPS = frozenset({"$defs", "definitions", "properties"})
_SCHEMA_LISTS = frozenset({"allOf", "anyOf", "oneOf", "prefixItems"})
_SUBSCHEMAS = frozenset({"additionalProperties", "items"})
_STRUCTURE = _SCHEMA_MAPS | _SCHEMA_LISTS | _SUBSCHEMAS | {"$ref", "const", "enum", "required", "type"}

CompileError = Callable[[str], str]
"""Returns why a Lark grammar does not compile, or an empty string."""


@dataclass(frozen=True, slots=True)
class ToolSchema:
    """The schema of a tool's arguments. ``field`` is its path in the request."""

    schema: Mapping[str, Any]
    field: str
    strict: bool
    is_value: bool = False  # it describes one value within the arguments
    input_grammar: InputGrammar | None = None  # of a custom tool's only argument, a string

    def rule(self) -> str:
        """Return the body of a Lark rule for the JSON."""
        schema = {name: value for name, value in self.schema.items() if name not in (_ANNOTATION, _VALUE_ANNOTATION)}
        if not self.is_value:
            # JSON Schema allows undeclared properties by default, but a function cannot use them.
            closed = {"additionalProperties": False} if "properties" in schema and "allOf" not in schema else {}
            schema = {**closed, **schema, "type": "object"}
        annotation = {_VALUE_ANNOTATION if self.is_value else _ANNOTATION: {"field": self.field, "strict": self.strict}}
        return "%json " + dump_schema({**annotation, "x-guidance": FIXED_SPACING, **schema})

    def of_value(self, subschema: Any) -> ToolSchema:
        """Return a subschema that stands alone, with a copy of everything that it refers to."""
        names: dict[str, str] = {}
        definitions = {}

        def relink(node: Any) -> Any:
            if isinstance(node, list):
                return list(map(relink, node))
            if not isinstance(node, Mapping):
                return node
            linked = {name: relink(child) for name, child in node.items() if name != "$defs"}
            if (target := resolve(node.get("$ref"), self.schema)) is not None:
                if node["$ref"] not in names:
                    name = names[node["$ref"]] = str(len(names))
                    definitions[name] = relink(target)
                linked["$ref"] = f"#/$defs/{names[node['$ref']]}"
            return linked

        schema = relink(subschema if isinstance(subschema, Mapping) else {"allOf": [subschema]})
        return replace(self, schema=schema | ({"$defs": definitions} if definitions else {}), is_value=True)

    def without_documentation(self) -> ToolSchema:
        return replace(self, schema=_keep_keywords(self.schema, lambda keyword: keyword not in _DOCUMENTATION))

    def unconstrained_unless_strict(self) -> ToolSchema:
        return self if self.strict else replace(UNCONSTRAINED, is_value=self.is_value)


UNCONSTRAINED = ToolSchema({}, "tools", strict=False)
"""Any arguments. Tools that have this schema share one rule."""


def relaxations(source: str, compile_error: CompileError) -> Iterator[str]:
    """Yield ever looser forms of a grammar that does not compile. There are none if it has no tool schemas.

    Raises:
        InvalidRequest: A strict schema does not compile.
    """
    if _ANNOTATED.search(source):
        yield _replace_schemas(source, lambda tool: _closest_that_compiles(tool, compile_error))
        yield _replace_schemas(source, ToolSchema.unconstrained_unless_strict)  # they may be too complex only together


def _replace_schemas(source: str, change: Callable[[ToolSchema], ToolSchema]) -> str:
    def rewrite(match: re.Match[str]) -> str:
        try:
            schema = json.loads(match[1])
            is_value = _VALUE_ANNOTATION in schema
            annotation = schema[_VALUE_ANNOTATION if is_value else _ANNOTATION]
            return change(ToolSchema(schema, str(annotation["field"]), annotation["strict"], is_value)).rule()
        except ValueError, LookupError, TypeError, RecursionError:  # a client's own grammar may imitate the form
            return match[0]

    return _ANNOTATED.sub(rewrite, source)


def _closest_that_compiles(tool: ToolSchema, compile_error: CompileError) -> ToolSchema:
    reason = compile_error(f"start: {tool.rule()}")
    if not reason:
        return tool
    if tool.strict:
        hint = "change the schema, or set strict to false"
        problem = f"the schema cannot be enforced, because it does not compile ({reason})"
        raise InvalidRequest(tool.field, problem=problem, hint=hint)
    for schema in (tool.schema, _keep_keywords(tool.schema, _STRUCTURE.__contains__)):
        lenient = replace(tool, schema={**schema, "x-guidance": {**FIXED_SPACING, **_LENIENT}})
        if not compile_error(f"start: {lenient.rule()}"):
            return lenient
    return replace(tool, schema={})


def _keep_keywords(schema: Any, keep: Callable[[str], bool]) -> Any:
    """Filter the keywords of a schema and its subschemas. Property names and constants are left alone."""
    if not isinstance(schema, Mapping):
        return schema
    kept = {keyword: value for keyword, value in schema.items() if keep(keyword)}
    for keyword, value in kept.items():
        if keyword in _SCHEMA_MAPS and isinstance(value, Mapping):
            kept[keyword] = {name: _keep_keywords(child, keep) for name, child in value.items()}
        elif keyword in _SCHEMA_LISTS and isinstance(value, list):
            kept[keyword] = [_keep_keywords(child, keep) for child in value]
        elif keyword in _SUBSCHEMAS:
            kept[keyword] = _keep_keywords(value, keep)
    return kept
