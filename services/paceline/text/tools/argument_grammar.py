"""Compiles a tool's schema into rules for arguments that are not written as JSON.

Members come in the schema's order. Any value that is written as JSON is left to llguidance's own schema compiler.
"""

import re
from collections.abc import Sequence
from typing import Any

from paceline.common.types.params import MAX_GRAMMAR_CHARS
from paceline.text.lark import escape, literal
from paceline.text.tools.rules import GAP, Rules, not_starting_with, repeated, through
from paceline.text.tools.schemas import ToolSchema
from paceline.text.tools.string_constraints import FORMAT_REGEXES, pattern_terminal
from paceline.text.tools.syntax import BareKeys, Keywords, Tags, to_json
from paceline.text.tools.value_types import Branch, ValueType, keyword

_KEY_CHAR = r"""[^\s<>"':=,{}()\/]"""
_ANY_KEY = rf"{_KEY_CHAR}(({_KEY_CHAR}|[ \/]){{0,126}}{_KEY_CHAR})?"
_INTEGER = "-?(0|[1-9][0-9]{0,38})"
_CONSTANTS: dict[str, list[object]] = {"boolean": [True, False], "null": [None]}
_NUMBERS = {
    "integer": f"/{_INTEGER}/",
    "number": rf"/{_INTEGER}(\.[0-9]{{1,38}})?([eE][+-]?[0-9]{{1,2}})?/",
}
_NUMERIC = {"minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"}
_KEYWORDS = {
    "string": {"minLength", "maxLength", "pattern", "format"},
    "integer": _NUMERIC,
    "number": _NUMERIC,
    "array": {"items", "minItems", "maxItems"},
    "object": {"properties", "required", "additionalProperties"},
}
_KNOWN_KEYWORDS = {"type", "enum"}.union(*_KEYWORDS.values())
_CONTAINERS = ("array", "object")
_MAX_COUNT = 100_000  # of characters or items; larger bounds are costly to compile
_MAX_WORK_CHARS = 32 * MAX_GRAMMAR_CHARS
_CHARS_PER_STEP = 64


class Inexpressible(Exception):
    """A schema cannot be enforced in the model's own syntax."""


class ArgumentGrammar:
    """Adds the rules for one tool. A constraint that cannot be expressed is dropped, unless the tool is strict."""

    def __init__(self, rules: Rules, tool: ToolSchema, syntax: Tags | BareKeys | Keywords) -> None:
        self._rules = rules
        self._tool = tool
        self._syntax = syntax

    def build(self) -> str:
        """Return the rule for the arguments. Raises Inexpressible."""
        try:
            branches = self._branches({**self._tool.schema, "type": "object"})
            objects = [branch for branch in branches if branch["type"] == "object"] or [{"type": "object"}]
            members = self._rules.either(map(self._members, objects))
        except RecursionError:
            raise Inexpressible from None
        if isinstance(self._syntax, Tags):
            return self._rules.rule(f"{members} {self._rules.pattern(self._syntax.end)}")
        return self._rules.rule(f'"(" {members} ")"' if isinstance(self._syntax, Keywords) else f'"{{" {members} "}}"')

    def _require(self, expressible: bool) -> bool:
        if self._tool.strict and not expressible:
            raise Inexpressible
        return expressible

    def _charge(self, steps: int) -> None:
        self._rules.work += _CHARS_PER_STEP * steps
        if self._rules.work > _MAX_WORK_CHARS:
            raise Inexpressible

    def _branches(self, schema: Any) -> list[Branch]:
        value_type = ValueType(schema, self._tool.schema)
        self._charge(value_type.steps)
        self._require(value_type.exact)
        return value_type.branches

    # Objects and arrays

    def _members(self, branch: Branch) -> str:
        self._require(_constraints(branch) <= _KEYWORDS["object"])
        rules, syntax = self._rules, self._syntax
        required = dict.fromkeys(map(str, keyword(branch, "required", [])), branch.get("additionalProperties", True))
        declared = keyword(branch, "properties", {})
        properties = declared | {key: schema for key, schema in required.items() if key not in declared}
        if not all(re.fullmatch(_ANY_KEY, key) for key in properties):
            raise Inexpressible
        comma = "" if isinstance(syntax, Tags) else '"," ' if isinstance(syntax, BareKeys) else '", " '
        # The members from some point on: ``first`` if none has been written yet, and ``later`` otherwise.
        first = later = ""
        if (others := branch.get("additionalProperties", "properties" not in branch)) is not False:
            self._require(not (isinstance(syntax, Tags) and syntax.item))  # no grammar can match two unknown keys
            except_declared = f" & ~({' | '.join(map(literal, properties))})" if properties else ""
            member = self._member(rules.terminal(f"/{_ANY_KEY}/{except_declared}"), others)
            later = f"({comma}{member})*"
            first = f"({member} {later})?"
        for key in reversed(sorted(properties, key=str.lower) if isinstance(syntax, BareKeys) else list(properties)):
            member, optional = self._member(literal(key), properties[key]), "" if key in required else "?"
            if comma:
                first = rules.either([f"{member} {later}", first]) if optional else f"{member} {later}"
                later = rules.rule(f"({comma}{member}){optional} {later}")
            else:
                later = f"{member}{optional} {later}"
        return first if comma else later

    def _member(self, key: str, schema: Any) -> str:
        rules, syntax = self._rules, self._syntax

        def build() -> str:
            if isinstance(syntax, Keywords):
                return f'{key} "=" {self._json(schema)}'
            if isinstance(syntax, BareKeys):
                return f'{key} ":" {self._bare_value(schema, syntax.quote)}'
            return self._tagged(key, schema, syntax)

        return rules.recursive(self._identity(key, schema), build)

    def _identity(self, key: str, schema: Any) -> str:
        """Tools share the rules of equal schemas, except those with references or a grammar."""
        text = to_json(schema)
        is_shared = "$ref" not in text and self._tool.input_grammar is None
        return f"{self._tool.strict if is_shared else self._tool.field} {key} {text}"

    def _elements(self, branch: Branch, element: str, comma: str) -> str:
        self._require(_constraints(branch) <= _KEYWORDS["array"])
        least, most = self._bounds(branch, "minItems", "maxItems")
        if most == 0:
            return ""
        elements = f"{element} {repeated(f'{comma} {element}', max(least - 1, 0), most and most - 1)}"
        return elements if least else f"({elements})?"

    def _bounds(self, branch: Branch, lower: str, upper: str) -> tuple[int, int | None]:
        least, most = branch.get(lower, 0), branch.get(upper, _MAX_COUNT)
        if not self._require(type(least) is type(most) is int and 0 <= least <= most <= _MAX_COUNT):
            return 0, None
        return least, branch.get(upper)

    # Values

    def _bare_value(self, schema: Any, quote: str) -> str:
        rules = self._rules

        def alternative(branch: Branch) -> str:
            if branch["type"] == "object":
                return f'"{{" {self._members(branch)} "}}"'
            if branch["type"] == "array":
                element = self._bare_value(branch.get("items", True), quote)
                return f'"[" {self._elements(branch, element, literal(","))} "]"'
            if branch["type"] == "string":
                return f"{rules.pattern(quote)} {rules.ending_with(self._string(branch, quote), quote)}"
            return _scalar(branch) or self._json(branch)

        return rules.recursive(self._identity("", schema), lambda: " | ".join(map(alternative, self._branches(schema))))

    def _tagged(self, key: str, schema: Any, tags: Tags) -> str:
        rules = self._rules
        by_label: dict[str, list[Branch]] = {}
        value_type = ValueType(schema, self._tool.schema)
        self._charge(value_type.steps)
        if not value_type.exact and not tags.item and value_type.kinds in ({"array"}, {"object"}):
            (kind,) = value_type.kinds  # it is written as JSON, whose compiler knows more combinations
            branches = [{"type": kind, "allOf": [schema]}]
        else:
            branches = self._branches(schema)
        for branch in branches:
            by_label.setdefault(tags.labels.get(branch["type"], ""), []).append(branch)
        # A closing tag with the key in it begins with a prefix that all tags have, and that ends a value.
        delimiter = tags.closing.partition("</$key")[0]
        padding = literal(tags.padding) if tags.padding else ""
        rest = rules.pattern(tags.closing.removeprefix(delimiter) + tags.after, key=key)
        return " | ".join(
            f"{rules.pattern(tags.opening, key=key, type=literal(label))} {padding} "
            f"{rules.either(self._tagged_values(group, tags, delimiter, padding))} {rest}"
            for label, group in by_label.items()
        )

    def _tagged_values(self, branches: Sequence[Branch], tags: Tags, delimiter: str, padding: str) -> list[str]:
        """Return the alternatives for a value and the delimiter after it."""
        rules = self._rules
        strings = [branch for branch in branches if branch["type"] == "string"]
        others = [branch for branch in branches if branch["type"] != "string"]
        is_free = not all(map(_constraints, strings)) and not any(map(_constraints, others))
        if is_free and not tags.item and self._tool.input_grammar is None:
            # Any text will do, and the parser gives it its type. A closing tag without a tag after it is part of it.
            stretch = rules.ending_with(self._string({"type": "string"}, delimiter), delimiter)
            return [rf"{stretch} ({GAP} /[^\s{escape(tags.opening[0])}]/ {stretch})*"]
        texts = [self._string(branch, delimiter) for branch in strings]
        if not tags.item and any(branch["type"] in _CONTAINERS for branch in others):
            texts = [f"{text} & " + not_starting_with(r"[\[{]") for text in texts]
        structures = []
        for branch in others:
            if scalar := _scalar(branch, python=tags.python):
                texts.append(scalar)
            elif tags.item and branch["type"] == "object":
                structures.append(self._members(branch))
            elif tags.item and branch["type"] == "array":
                element = self._member(literal(tags.item), branch.get("items", True))
                structures.append(self._elements(branch, element, ""))
            else:  # as a string, a number could evade its bounds
                self._require(branch["type"] in _CONTAINERS or all("enum" in string for string in strings))
                structures.append(self._json(branch))
        return [
            *(rules.ending_with(f"({text}) {padding}", delimiter) for text in texts),
            *(f"{structure} {padding} {rules.pattern(delimiter)}" for structure in structures),
        ]

    def _string(self, branch: Branch, delimiter: str) -> str:
        """Return a terminal for an unescaped string."""
        if (grammar := self._tool.input_grammar) is not None:
            text = grammar.terminal(self._rules, in_json=False)
            return self._rules.terminal(f"{text} & {not_starting_with(through(delimiter))}")
        constraints = _constraints(branch)
        if "enum" in branch:
            self._require(constraints == {"enum"} and not any(delimiter in value for value in branch["enum"]))
            return self._rules.terminal(" | ".join(map(literal, branch["enum"])))
        self._require(constraints <= _KEYWORDS["string"])
        least, most = self._bounds(branch, "minLength", "maxLength")
        terms = [f"/(?s:.){{{least},{'' if most is None else most}}}/", not_starting_with(through(delimiter))]
        if "format" in branch and self._require(str(branch["format"]) in FORMAT_REGEXES):
            terms = [*(terms if self._tool.strict else ()), f"/{FORMAT_REGEXES[branch['format']]}/"]
        if "pattern" in branch and self._tool.strict:  # only the verifier can tell whether a regex compiles
            terminal = pattern_terminal(str(branch["pattern"]))
            if terminal is None:
                raise Inexpressible
            terms.append(terminal)
            self._json(branch)  # an unused rule, by which the verifier names the tool if the regex fails
        return self._rules.terminal(" & ".join(terms))

    def _json(self, schema: Any) -> str:
        self._charge(1)
        if self._tool.input_grammar is not None:
            return self._tool.input_grammar.json_string(self._rules)
        return self._rules.rule(self._tool.of_value(schema).rule())


def _constraints(branch: Branch) -> set[str]:
    """Return the keywords that may restrict values of the branch's type."""
    relevant = _KEYWORDS.get(branch["type"], set()) | {"enum"}
    return {name for name in branch if name in relevant or name not in _KNOWN_KEYWORDS}


def _scalar(branch: Branch, *, python: bool = False) -> str:
    """Return a terminal expression for a number or constant, or "" if it needs the schema compiler."""
    kind = branch["type"]
    if kind in _CONTAINERS or _constraints(branch) - {"enum"}:
        return ""
    values = branch.get("enum") or _CONSTANTS.get(kind, [])
    spellings = [*map(to_json, values), *(map(repr, values) if python else ())]
    return " | ".join(map(literal, dict.fromkeys(spellings))) or _NUMBERS[kind]
